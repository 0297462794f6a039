"""The advice that operators see for each ``Cause`` of a failed message."""

from __future__ import annotations

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import Cause
from django_outbox.messages.routing import DURABLE_CONSUMER

_ADVICE: dict[str, Promise] = {
    Cause.WAITS_FOR_EARLIER: _(
        "These events continue when the earlier event that their error names is sent or discarded."
        " If that one waits for a relay with other settings, they continue after ten minutes."
    ),
    Cause.NO_ROUTE: _(
        "OUTBOX['ROUTES'] has no route for this topic. Add a route and restart the relays. Pending"
        " messages are then sent automatically. Dead messages must be requeued."
    ),
    Cause.RETURNED: _(
        "The broker could not route the message, because no queue is bound to its topic. Bind a queue"
        " (outbox_topology creates the bindings in your settings). If another service receives the"
        " topic, run that command there. Pending messages are then sent"
        " automatically. Dead messages must be requeued."
    ),
    Cause.NO_DESTINATION: _(
        "The exchange, Kafka topic or task for this message does not exist. Check the publisher's"
        " options and run outbox_topology. If the exchange was deleted, also run it in every service"
        " that receives the events, or that service misses them. Pending messages are then sent"
        " automatically. Dead messages must be requeued."
    ),
    Cause.ACCESS_REFUSED: _(
        "The broker user is not allowed to publish to this destination. Grant the permission. Pending"
        " messages are then sent automatically. Dead messages must be requeued."
    ),
    Cause.MAIL_REFUSED: _(
        "The mail cannot be sent as it is. If an address is wrong, discard the message. If the mail"
        " server's rules are wrong, fix them and requeue it."
    ),
    Cause.MAIL_DEFERRED: _(
        "The mail server asked to try again later. If that continues, check its log and its sending limits."
    ),
    Cause.MAIL_ACCOUNT: _(
        "The mail service is unreachable or refuses the account. Check the credentials, the quota and the"
        " network. No attempts are counted, and the mail is sent when the service accepts it."
    ),
    Cause.MAIL_SINGLED_OUT: _(
        "The mail service refuses this mail but accepts others. Check that the account may send from"
        " its sender to its recipients. Requeue the message if it is dead."
    ),
    Cause.NACKED: _(
        "A queue refuses the message, because it is full or its node is down. Consume messages from the"
        " queue, raise its limit, or start the node. No attempts are counted, so requeue the message only"
        " if it is dead."
    ),
    Cause.UNCONFIRMED: _(
        "A queue does not confirm the message. Check that the nodes of the cluster are running and reach"
        " each other. No attempts are counted, so requeue the message only if it is dead."
    ),
    Cause.PARTITION_DOWN: _(
        "The message's Kafka partition is unavailable. Check the partition's leader and replicas, and wait."
        " No attempts are counted, and the messages are sent in order when the partition is back."
    ),
    Cause.TOO_LARGE: _(
        "The message exceeds a size limit. Raise the limit and requeue the message, or discard it."
    ),
    Cause.ABANDONED: _(
        "The message had no attempts left when a relay claimed it. Unless MAX_ATTEMPTS was lowered, a relay"
        " crashed or lost its lease during the last attempt. Check the relays' logs for crashes and"
        " out-of-memory kills before you requeue the message."
    ),
    Cause.UNHANDLED: _(
        "No consumer handles this topic. Declare a consumer, then requeue any dead messages. If nobody"
        " needs the topic, a discard does not stop the next message. Declare a consumer that does"
        " nothing, stop sending the topic (see the sender's SEND_TO or routes), or, for outbox_consume,"
        " set the queue's WITHOUT_CONSUMER to 'acknowledge'. If a Celery task was renamed and has no consumer_name, set that to the old"
        " name before you requeue. Without it, a replay would repeat what the old name has handled."
    ),
    Cause.RAISED: _(
        "The handler raised an exception, and the traceback is in the consumer's log. Fix the handler,"
        " then requeue any dead messages. Consumers that have already processed a message will skip it."
    ),
    Cause.HANDLER_REJECTED: _(
        "The handler rejected the message and gave this reason. If the reason no longer applies, requeue"
        " the message. Otherwise, discard it."
    ),
    Cause.HANDLER_POSTPONED: _(
        "The handler asked to receive the message again later. No attempt was counted."
    ),
    Cause.CRASHED: _(
        "The consumer's process ended while it handled the message. Check its log for crashes and"
        " out-of-memory kills before you requeue the message."
    ),
    Cause.TIMED_OUT: _(
        "The handler ran for too long, and the error shows where it was interrupted. Make it faster or"
        " raise its time limit, then requeue any dead messages."
    ),
    Cause.PARTLY_COMMITTED: _(
        "A statement of the handler, such as COMMIT, saved a part of its changes. Check what has taken"
        " effect, and deploy a handler without that statement before you requeue the message."
    ),
    Cause.ERASED: _(
        "The message is about an erased person. Deploy a handler that does its other work without the"
        ' personal data, as "Handle events about an erased person" in the manual shows, and then requeue'
        " the message. Discard it if nothing is left to do. If the handler calls erase() itself, let it"
        " save the person's rows before that."
    ),
    Cause.STOPPED: _("An operator stopped the handler. The audit log says who did it, and why."),
    Cause.EXPECTED: _(
        "The task lists this exception in its throws. If the work is still needed, call the task again."
    ),
    Cause.EXPIRED: _(
        "The task had not started by its deadline, so it was not run. If it is still needed, enqueue it"
        " again."
    ),
    Cause.CANCELLED: _("The application has cancelled the message. Nothing needs to be done."),
    Cause.REPLACED: _(
        "A newer message with the same key has replaced it. Nothing needs to be done."
    ),
    Cause.MALFORMED: _(
        "The message is not a valid event, so no consumer can read it. Fix the program that sent it, and"
        " discard the message."
    ),
    Cause.NOT_STORED: _(
        "The reader could not store the event, and this delivery only keeps its place. Requeue or discard"
        " the dead letter that the error names. The later events of its aggregate then follow. If that"
        " dead letter no longer exists, discard this delivery."
    ),
    Cause.BEHIND_DEAD_LETTER: _(
        "The event has not failed. Requeue or discard the dead letter that the error names, and then"
        " requeue this one. If that dead letter no longer exists, discard its id with outbox_dead_letters"
        " all the same. If new events keep arriving behind these, pause their topics in the sender first."
    ),
    Cause.ID_CLASH: _(
        "Two events have the same id, and the other one has arrived first. A requeue fails in the"
        " same way. Let the producer send this event again with an id of its own, and discard the message."
    ),
    Cause.INVALID: _(
        "The payload does not match the consumer's schema. Correct the event type and requeue the"
        " message, or discard it. If the error names a destroyed key, the message needs that key instead."
    ),
    Cause.UNKNOWN_VERSION: _(
        "The consumer does not know the message's schema version. Deploy a consumer that does, then"
        " requeue any dead messages."
    ),
    Cause.MISSING_KEY: _(
        "The process has no key with the id that the error names, or has a different key under that id."
        " If another service sent the message, run manage.py outbox_keys export --topic TOPIC --kid ID"
        " --for NAME there, and put the output into OUTBOX_ENCRYPTION['TOPIC_KEYS']. Otherwise, put the"
        " original key into the keyring. Restart the process, then requeue any dead messages."
    ),
    Cause.KEYS_UNREACHABLE: _(
        "The consumer cannot load its keyring. Check the key provider and the consumer's credentials."
        " No attempts are counted, and the consumer resumes automatically."
    ),
    Cause.OUTAGE: _(
        "A service that the handler needs is down. No attempts are counted, and the messages are handled"
        " when the service is back."
    ),
    Cause.SERVICE_DOWN: _(
        "The service that the handler calls seems to be down. No attempts are counted, and the messages"
        " are handled when the service is back."
    ),
    Cause.TENANT_RETIRED: _(
        "The message's tenant was deleted. The message is not handled, even if you requeue it or a new"
        " tenant has the same name. Discard it."
    ),
    Cause.OTHER_TENANT: _(
        "The message was copied from another tenant's outbox, usually when that tenant was cloned. The"
        " original is not affected. Discard this copy."
    ),
}
#: The advice that differs for a durable task, which has no inbox that would make a repetition harmless.
_FOR_DURABLE_TASKS: dict[str, Promise] = {
    Cause.RAISED: _(
        "The task raised an exception, and the traceback is in the worker's log. Fix the cause, then"
        " requeue any dead letters. A requeue runs the whole task again."
    ),
    Cause.CRASHED: _(
        "The call was interrupted, because its process ended. Unless the task has atomic=True, it may"
        " have had some or all of its effects, and a requeue would repeat them. Check that first, and"
        " look for crashes and out-of-memory kills in the worker's log."
    ),
    Cause.TIMED_OUT: _(
        "The task exceeded its time limit. Unless it has atomic=True, it may have had some of its"
        " effects, and a requeue would repeat them. Make it faster or raise its time_limit."
    ),
}


def advice_for(cause: str, consumer: str = "") -> str:
    """Return an explanation and a suggested fix for a stored cause, or "" if the cause is unknown.

    A stored failure may have no cause.
    """
    own = _FOR_DURABLE_TASKS if consumer == DURABLE_CONSUMER else {}
    return str(own.get(cause) or _ADVICE.get(cause) or "")
