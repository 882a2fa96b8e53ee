"""An OAuth server and an API on port 443. Authlib verifies each JWT-SVID with the keys in spire-keys.json."""

import json
import sys

from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.jose import JsonWebKey, jwt
from authlib.oauth2.rfc6749 import ClientCredentialsGrant, ClientMixin, InvalidRequestError
from authlib.oauth2.rfc7523 import JWTBearerClientAssertion, JWTBearerGrant
from flask import Flask, request

ISSUER = "https://login.cloud.example"
CLAIMS = {
    "iss": {"essential": True, "value": "https://oidc.example.org"},
    "sub": {"essential": True},
    "aud": {"essential": True, "value": ISSUER},
    "exp": {"essential": True},
}

app = Flask(__name__)
issued = {}


def spire_key(header, _payload=None):
    with open("spire-keys.json", encoding="ascii") as file:
        keys = json.load(file)["keys"]

    key = next(key for key in keys if key.get("kid") == header["kid"])
    return JsonWebKey.import_key({**key, "use": "sig"})


class Client(ClientMixin):
    def __init__(self, name):
        self.name = name

    def check_grant_type(self, grant_type):
        return True

    def check_endpoint_auth_method(self, method, endpoint):
        return True

    def get_allowed_scope(self, scope):
        return scope


class AssertionGrant(JWTBearerGrant):
    """RFC 7523, section 2.1."""

    CLAIMS_OPTIONS = CLAIMS

    def resolve_issuer_client(self, issuer):
        return Client(issuer)

    def resolve_client_key(self, client, headers, payload):
        return spire_key(headers)

    def authenticate_user(self, subject):
        return subject

    def has_granted_permission(self, client, user):
        return True


class ClientAssertion(JWTBearerClientAssertion):
    """RFC 7523, section 2.2, with an issuer other than the client."""

    def create_claims_options(self):
        return CLAIMS

    def resolve_client_public_key(self, client, headers):
        return spire_key(headers)


class ClientGrant(ClientCredentialsGrant):
    TOKEN_ENDPOINT_AUTH_METHODS = [ClientAssertion.CLIENT_AUTH_METHOD]


class ExchangeGrant(AssertionGrant):
    """RFC 8693. Authlib lacks this grant, so it verifies only the subject token."""

    GRANT_TYPE = "urn:ietf:params:oauth:grant-type:token-exchange"

    def validate_token_request(self):
        form = self.request.form
        if form["subject_token_type"] != "urn:ietf:params:oauth:token-type:jwt":
            raise InvalidRequestError()

        claims = self.process_assertion_claims(form["subject_token"])
        self.request.client = Client(claims["iss"])
        self.request.user = claims["sub"]


def save_token(token, token_request):
    subject = token_request.user or token_request.client.name
    issued[token["access_token"]] = f"{token['scope']} for {subject} by {token_request.grant_type}\n"


def bearer_token():
    return request.headers["Authorization"].removeprefix("Bearer ")


@app.post("/token")
def issue_token():
    return server.create_token_response()


@app.get("/storage")
def storage():
    return issued[bearer_token()]


@app.get("/reports")
def reports():
    options = {**CLAIMS, "aud": {"essential": True, "value": "reports"}}
    claims = jwt.decode(bearer_token(), spire_key, claims_options=options)
    claims.validate()
    return f"reports for {claims['sub']}\n"


server = AuthorizationServer(app, query_client=Client, save_token=save_token)
server.register_client_auth_method(ClientAssertion.CLIENT_AUTH_METHOD, ClientAssertion(ISSUER))
for grant in [AssertionGrant, ClientGrant, ExchangeGrant]:
    server.register_grant(grant)

app.run(sys.argv[1], 443, ssl_context=("cloud.crt", "cloud.key"))
