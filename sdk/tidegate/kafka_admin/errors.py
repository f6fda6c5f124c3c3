"""Defines the errors of the admin client.

TidegateError
+-- CoreUnreachable (UnreachableError)   no connection, or no answer in time
+-- LoginRefused (RefusedError)          the cluster does not let this client in
+-- RequestRefused (RefusedError)        the cluster answered with an error code
+-- ApiMissing (RefusedError)            the cluster does not have the API, or not in a version known here
"""

from tidegate_runtime.kafka_client.conversation import ApiMissing, CoreUnreachable, LoginRefused, RequestRefused

__all__ = ["ApiMissing", "CoreUnreachable", "LoginRefused", "RequestRefused"]
