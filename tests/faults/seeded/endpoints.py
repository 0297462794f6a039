"""The customers' webhook endpoints: a receiver on loopback that can fail, and what it must get."""

import json
import time
from dataclasses import dataclass

from standardwebhooks import Webhook, WebhookVerificationError

from django_outbox.webhooks.signing import new_secret
from tests.faults.seeded.options import MARKER
from tests.support.webhook_receiver import Receiver


@dataclass(frozen=True)
class Subscription:
    owner: int
    topics: tuple[str, ...]
    ordered: bool = False
    personal_fields: tuple[str, ...] = ()

    def wants(self, event):
        return event.account == self.owner and event.topic in self.topics


#: The endpoints by path. Events belong to the accounts 0, 1 and 2, so the last one must get nothing.
SUBSCRIPTIONS = {
    "/ordered": Subscription(0, ("order.changed", "order.flagged"), ordered=True),
    "/flags": Subscription(0, ("order.flagged",)),
    "/granted": Subscription(1, ("order.changed",), personal_fields=("/customer",)),
    "/stranger": Subscription(9, ("order.changed", "order.flagged")),
}
_FAILURES = {"error": 500, "overload": (503, {"Retry-After": "1"}, b""), "disconnect": None}


class Endpoints:
    """Receives the webhooks of one schedule."""

    def __init__(self):
        self._receiver = Receiver()
        self._receiver.answers = dict.fromkeys(SUBSCRIPTIONS, self._answer)
        self._secrets = {path: new_secret() for path in SUBSCRIPTIONS}
        self._failures = {}
        self.accepted = {path: [] for path in SUBSCRIPTIONS}
        """The ids that each endpoint has answered with 200, in order."""

    def arguments(self):
        """Return the arguments of ``create_endpoint()`` for each endpoint."""
        return [
            {"url": self._receiver.url(path), "secret": self._secrets[path], **vars(subscription)}
            for path, subscription in SUBSCRIPTIONS.items()
        ]

    def fail(self, number, how, seconds):
        """Make one of the endpoints that get events fail for a while."""
        self._failures[list(SUBSCRIPTIONS)[number % 3]] = (how, time.monotonic() + seconds)
        time.sleep(seconds)

    def close(self):
        self._receiver.close()

    def violations(self, events):
        """Compare all requests with the committed events, and yield a code and an example for each mismatch."""
        for request in self._receiver.requests:
            subscription, key = SUBSCRIPTIONS[request.path], request.headers["webhook-id"]
            example = f"{key} at {request.path}"
            if len(request.body) < int(request.headers["content-length"]):
                continue  # The sender was killed in the middle of the request.
            if key not in events or not subscription.wants(events[key]):
                yield "webhook_misdirected", example
                continue
            body, event = json.loads(request.body), events[key]
            described = (body["id"], body["type"], body["data"]["order"], body["sequence"])
            if described != (key, event.topic, event.aggregate, event.sequence):
                yield "webhook_wrong_body", example
            if (MARKER.encode() in request.body) != bool(subscription.personal_fields):
                yield "webhook_wrong_personal_fields", example
            if not self._is_signed(request):
                yield "webhook_wrong_signature", example
        for path, subscription in SUBSCRIPTIONS.items():
            wanted = {key for key, event in events.items() if subscription.wants(event)}
            for key in wanted - set(self.accepted[path]):
                yield "webhook_lost", f"{key} at {path}"

    def _is_signed(self, request):
        try:
            Webhook(self._secrets[request.path]).verify(request.body, request.headers)
        except WebhookVerificationError:
            return False
        return True

    def _answer(self, request, out):
        how, until = self._failures.get(request.path, (None, 0))
        if (left := until - time.monotonic()) > 0:
            if how == "hang":
                time.sleep(left)
            return _FAILURES.get(how)
        if len(request.body) < int(request.headers["content-length"]):
            return None
        self.accepted[request.path].append(request.headers["webhook-id"])
        time.sleep(0.02)  # This gives a fault the chance to hit a request that is in flight.
        return 200
