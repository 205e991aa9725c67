"""A local server in place of the providers of django-anymail."""

import json
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from django.test import override_settings

ANN = ["ann@example.com"]
ACCEPTED = {
    "brevo": {"messageId": "7"},
    "resend": {"id": "7"},
    "mailjet": {"Messages": [{"Status": "success", "To": [{"Email": ANN[0], "MessageID": 7}]}]},
    "mailgun": {"id": "7", "message": "Queued. Thank you."},
    "postmark": {"ErrorCode": 0, "Message": "OK", "MessageID": "7", "To": ANN[0]},
}


@contextmanager
def provider(name, status=200):
    """Yield the bodies of the requests. The status None refuses the connection, and 0 hangs up."""
    requests = []

    class Api(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append(self.rfile.read(int(self.headers["Content-Length"])).decode("latin-1"))
            if status:
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("x-amzn-RequestId", "7")
                self.end_headers()
                accepted = {"MessageId": "7"} if name == "ses" else ACCEPTED.get(name)
                self.wfile.write(json.dumps(accepted if status == 200 else {"ErrorCode": 1}).encode())

    with HTTPServer(("127.0.0.1", 0), Api, bind_and_activate=False) as api, ExitStack() as stack:
        api.server_bind()
        if status is not None:
            api.server_activate()
            threading.Thread(target=api.serve_forever, args=(0.01,)).start()
            stack.callback(api.shutdown)
        options = dict.fromkeys(["API_KEY", "SECRET_KEY", "SERVER_TOKEN"], "local")
        options["API_URL"] = f"http://127.0.0.1:{api.server_port}/"
        keys = dict.fromkeys(["aws_access_key_id", "aws_secret_access_key", "region_name"], "local")
        options["CLIENT_PARAMS"] = keys | {"endpoint_url": options["API_URL"]}
        with override_settings(
            EFFECTLOG={"EMAIL_BACKEND": f"anymail.backends.{name}.EmailBackend"},
            ANYMAIL={f"{name.upper()}_{option}": value for option, value in options.items()},
        ):
            yield requests
