"""Client security settings, from the environment that tests/security/auth.sh exports."""

import os
import ssl

from aiokafka.abc import AbstractTokenProvider


class TokenProvider(AbstractTokenProvider):
    async def token(self):
        with open(f"{os.environ['TLS_FILES']}/token", encoding="ascii") as file:
            return file.read()


def security_settings():
    """Returns the TLS and SASL settings, which are empty unless SECURITY is set."""
    files, mechanism = os.environ.get("TLS_FILES"), os.environ.get("SASL_MECHANISM")
    if not files:
        return {}
    context = ssl.create_default_context(cafile=f"{files}/ca.pem")
    if not mechanism:
        context.load_cert_chain(f"{files}/client.pem", f"{files}/client.key")
        return {"ssl_context": context, "security_protocol": "SSL"}
    settings = {"ssl_context": context, "security_protocol": "SASL_SSL", "sasl_mechanism": mechanism}
    if mechanism == "OAUTHBEARER":
        return settings | {"sasl_oauth_token_provider": TokenProvider()}
    return settings | {
        "sasl_plain_username": os.environ["SASL_USER"],
        "sasl_plain_password": os.environ["SASL_PASSWORD"],
    }
