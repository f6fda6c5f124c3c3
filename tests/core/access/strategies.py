"""ACLs, drawn by Hypothesis."""

from hypothesis import strategies as st

from tidegate_wire.kafka.acls import Acl, Operation, PatternType, Permission, ResourceType

NAMES = ("*", "e", "ev", "events", "events.raw", "x")
PRINCIPALS = ("User:a", "User:b", "User:*")
HOSTS = ("10.0.0.1", "10.0.0.2", "*")
acls = st.builds(
    Acl,
    st.sampled_from(ResourceType),
    st.sampled_from(PatternType),
    st.sampled_from(NAMES),
    st.sampled_from(PRINCIPALS),
    st.sampled_from(HOSTS),
    st.sampled_from(Operation),
    st.sampled_from([Permission.ALLOW, Permission.ALLOW, Permission.DENY]),
)
