"""Client security settings, from the environment that tests/security/auth.sh exports."""

import os

from kafka.net.sasl.oauth import AbstractTokenProvider


class TokenProvider(AbstractTokenProvider):
    def token(self):
        with open(f"{os.environ['TLS_FILES']}/token", encoding="ascii") as file:
            return file.read()


def security_settings():
    """Returns the TLS and SASL settings, which are empty unless SECURITY is set."""
    files, mechanism = os.environ.get("TLS_FILES"), os.environ.get("SASL_MECHANISM")
    if not files:
        return {}
    settings = {"ssl_cafile": f"{files}/ca.pem"}
    if not mechanism:
        return settings | {
            "security_protocol": "SSL",
            "ssl_certfile": f"{files}/client.pem",
            "ssl_keyfile": f"{files}/client.key",
        }
    settings |= {"security_protocol": "SASL_SSL", "sasl_mechanism": mechanism}
    if mechanism == "OAUTHBEARER":
        return settings | {"sasl_oauth_token_provider": TokenProvider()}
    user = os.environ["SASL_USER"]
    if mechanism != "PLAIN":
        user = user.replace("=", "=3D").replace(",", "=2C")  # kafka-python does not escape (RFC 5802).
    return settings | {
        "sasl_plain_username": user,
        "sasl_plain_password": os.environ["SASL_PASSWORD"],
    }
