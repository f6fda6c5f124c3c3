"""Names the options with which an operator logs in to a cluster."""

from typing import Final

FILE_OPTIONS: Final = ("tls_certificate", "tls_key", "tls_authorities", "client_properties", "sasl_password_file")
LOGIN_OPTIONS: Final = (
    *FILE_OPTIONS,
    *("security_protocol", "sasl_mechanism", "sasl_username", "oauth_token_url", "oauth_scope"),
)
