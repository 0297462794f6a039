"""An HTTP server on loopback that answers as the mail services do, and Anymail's settings for it."""

import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ADA, BOB = "ada@example.com", "bob@example.com"
ID = "id-1"

_MAILTRAP = {"success": True, "message_ids": [ID]}
#: For each backend, the least that it needs to read in the answer to an accepted mail.
ANSWERS = {
    "amazon_ses": {
        "MessageId": ID,
        "BulkEmailEntryResults": [{"Status": "SUCCESS", "MessageId": ID}] * 2,
    },
    "brevo": {"messageId": ID},
    "mailersend": {},
    "mailgun": {"id": ID, "message": "Queued. Thank you."},
    "mailjet": {"Messages": [{"Status": "success", "To": [{"Email": ADA, "MessageID": ID}]}]},
    "mailtrap": {**_MAILTRAP, "responses": [_MAILTRAP] * 2},
    "mandrill": [{"email": ADA, "status": "sent", "_id": ID}],
    "postal": {"status": "success", "data": {"messages": {ADA: {"id": ID}}}},
    "postmark": {"ErrorCode": 0, "Message": "OK", "MessageID": ID, "To": ADA},
    "resend": {"id": ID},
    "scaleway": {"emails": [{"mail_rcpt": ADA, "id": ID, "status": "sending"}]},
    "sendgrid": {},
    "sendinblue": {"messageId": ID},
    "sparkpost": {
        "results": {"total_accepted_recipients": 1, "total_rejected_recipients": 0, "id": ID}
    },
    "unisender_go": {"job_id": ID, "emails": [ADA]},
}


def anymail_settings(service, url):
    keys = ("API_KEY", "API_TOKEN", "SECRET_KEY", "SERVER_TOKEN", "PROJECT_ID")
    return {
        **{f"{service.upper()}_{key}": "invented" for key in keys},
        f"{service.upper()}_API_URL": url,
        "BREVO_API_KEY": "invented",
        "BREVO_API_URL": url,
        "MAILERSEND_BATCH_SEND_MODE": "use-bulk-email",
        "AMAZON_SES_CLIENT_PARAMS": {
            "endpoint_url": url,
            "region_name": "eu-west-1",
            "aws_access_key_id": "invented",
            "aws_secret_access_key": "invented",
            "config": {"retries": {"total_max_attempts": 1}},
        },
    }


@dataclass
class Request:
    path: str
    headers: dict
    body: bytes


class MailService(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.requests = []
        self.answer = lambda body: (200, {})
        """A function from a request's body to the status and the JSON value or bytes of the answer."""

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(Request(self.path, dict(self.headers), body))
        status, value = self.server.answer(body)
        text = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.send_header("X-Message-Id", ID)
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *arguments):
        pass
