"""Builds the protobuf classes of Sparkplug B from the field numbers in chapter 6 of the specification.

Text is declared as bytes, so that one string that is not UTF-8 does not make a whole payload unreadable. The classes
live in a pool of their own, so they can't clash with another Sparkplug library in the same process.
"""

from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_SCALARS: Final = (
    ("int_value", "uint32"),
    ("long_value", "uint64"),
    ("float_value", "float"),
    ("double_value", "double"),
    ("boolean_value", "bool"),
    ("string_value", "bytes"),
)


def _values(first: int, *more: tuple[str, str]) -> dict[int, tuple[str, str]]:
    return dict(enumerate((*_SCALARS, *more), start=first))


# A type that ends in [] is repeated. The fields whose names end in _value are the message's oneof.
_MESSAGES: Final = {
    "Payload": {
        1: ("timestamp", "uint64"),
        2: ("metrics", "Metric[]"),
        3: ("seq", "uint64"),
        4: ("uuid", "bytes"),
        5: ("body", "bytes"),
    },
    "Envelope": {3: ("seq", "uint64"), 4: ("uuid", "bytes")},  # a Payload whose metrics are not parsed
    "Metric": {
        1: ("name", "bytes"),
        2: ("alias", "uint64"),
        3: ("timestamp", "uint64"),
        4: ("datatype", "uint32"),
        5: ("is_historical", "bool"),
        6: ("is_transient", "bool"),
        7: ("is_null", "bool"),
        9: ("properties", "PropertySet"),
        **_values(10, ("bytes_value", "bytes"), ("dataset_value", "DataSet"), ("template_value", "Template")),
    },
    "PropertySet": {1: ("keys", "bytes[]"), 2: ("values", "Property[]")},
    "PropertySetList": {1: ("sets", "PropertySet[]")},
    "Property": {
        1: ("type", "uint32"),
        2: ("is_null", "bool"),
        **_values(3, ("set_value", "PropertySet"), ("sets_value", "PropertySetList")),
    },
    "DataSet": {2: ("columns", "bytes[]"), 3: ("types", "uint32[]"), 4: ("rows", "Row[]")},
    "Row": {1: ("cells", "Cell[]")},
    "Cell": _values(1),
    "Template": {2: ("metrics", "Metric[]"), 5: ("is_definition", "bool")},
}


def _build_pool() -> Any:
    kinds: Any = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="sparkplug_b", package="sparkplug", syntax="proto2")
    for message_name, fields in _MESSAGES.items():
        message = file.message_type.add(name=message_name)
        for number, (name, kind) in fields.items():
            label = kinds.LABEL_REPEATED if kind.endswith("[]") else kinds.LABEL_OPTIONAL
            field = message.field.add(name=name, number=number, label=label)
            if (element := kind.removesuffix("[]")) in _MESSAGES:
                field.type, field.type_name = kinds.TYPE_MESSAGE, f".sparkplug.{element}"
            else:
                field.type = getattr(kinds, f"TYPE_{element.upper()}")
            if name.endswith("_value"):
                if not message.oneof_decl:
                    message.oneof_decl.add(name="value")
                field.oneof_index = 0
    pool: Any = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return pool


_POOL: Final = _build_pool()
Payload: Final[Any] = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("sparkplug.Payload"))
Envelope: Final[Any] = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("sparkplug.Envelope"))
