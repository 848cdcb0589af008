"""Client security settings, from the environment that tests/security/auth.sh exports."""

import os
import time


def security_settings():
    """Returns the TLS and SASL settings, which are empty unless SECURITY is set."""
    files, mechanism = os.environ.get("TLS_FILES"), os.environ.get("SASL_MECHANISM")
    if not files:
        return {}
    settings = {"ssl.ca.location": f"{files}/ca.pem", "security.protocol": "sasl_ssl", "sasl.mechanisms": mechanism}
    if not mechanism:
        certificate = {"ssl.certificate.location": f"{files}/client.pem", "ssl.key.location": f"{files}/client.key"}
        return {"ssl.ca.location": f"{files}/ca.pem", "security.protocol": "ssl"} | certificate
    if mechanism == "OAUTHBEARER":
        with open(f"{files}/token", encoding="ascii") as file:
            token = file.read()
        return settings | {"oauth_cb": lambda _: (token, time.time() + 3600)}
    return settings | {"sasl.username": os.environ["SASL_USER"], "sasl.password": os.environ["SASL_PASSWORD"]}
