"""Converts Sparkplug B's protobuf values to Python values, according to their datatypes."""

import struct
from typing import Any, Final

from tidegate_wire.sparkplug.message import DATATYPES, SparkplugError

SIZE_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most that one message may expand to, by the estimate of `Budget`."""
_ITEM_BYTES: Final = 32
_LEVELS_MAX: Final = 16

_INTEGER_BITS: Final = {f"{sign}Int{bits}": bits for sign in ("", "U") for bits in (8, 16, 32, 64)} | {"DateTime": 64}
_ARRAY_FORMATS: Final = {
    "Int8Array": "b", "Int16Array": "h", "Int32Array": "i", "Int64Array": "q", "UInt8Array": "B", "UInt16Array": "H",
    "UInt32Array": "I", "UInt64Array": "Q", "FloatArray": "f", "DoubleArray": "d", "DateTimeArray": "q",
}  # fmt: skip
_FLOAT: Final = struct.Struct("<f")


class BadValueError(ValueError):
    """One value does not fit its datatype. The message's other metrics are still good."""


class Budget:
    """Estimates what a message expands to. Two bytes on the wire can stand for a metric with a long name."""

    def __init__(self) -> None:
        self._left_bytes = SIZE_BYTES_MAX

    def spend(self, items: int, size_bytes: int = 0, *, level: int = 0) -> None:
        """Count values before they are built.

        Raises:
            SparkplugError: the message is too large, or nested too deeply.
        """
        self._left_bytes -= items * _ITEM_BYTES + size_bytes
        if self._left_bytes < 0:
            raise SparkplugError(f"it expands to more than {SIZE_BYTES_MAX // 2**20} MiB")
        if level > _LEVELS_MAX:
            raise SparkplugError(f"it is nested more than {_LEVELS_MAX} levels deep")


def type_name(number: int) -> str:
    """Return the name of a datatype."""
    return DATATYPES[number if number < len(DATATYPES) else 0]


def text(data: bytes) -> str:
    """Decode UTF-8, and show other bytes as escapes."""
    return data.decode(errors="backslashreplace")


def read_value(holder: Any, datatype: str, budget: Budget, level: int = 0) -> Any:
    """Return the value of a metric, property or cell.

    Raises:
        BadValueError: the value does not fit the datatype.
    """
    which = holder.WhichOneof("value")
    if which is None:
        return None
    value = getattr(holder, which)
    match which:
        case "int_value" | "long_value":  # older nodes send a UInt32 as long_value
            return _integer(value, datatype, 32 if which == "int_value" else 64)
        case "float_value":
            return _shortest(value)
        case "string_value":
            return text(value)
        case "bytes_value":
            return _array(value, datatype, budget) if datatype.endswith("Array") else value
        case "dataset_value":
            return _rows(value, budget)
        case "set_value":
            return read_properties(value, budget, level + 1)
        case "sets_value":
            return [read_properties(one, budget, level + 1) for one in value.sets]
    return value


def read_properties(properties: Any, budget: Budget, level: int = 0) -> dict[str, Any]:
    """Return a property set as a dict."""
    budget.spend(2 + 2 * len(properties.keys), level=level)
    return {
        text(key): None if one.is_null else read_value(one, type_name(one.type), budget, level)
        for key, one in zip(properties.keys, properties.values, strict=False)
    }


def _integer(value: int, datatype: str, field_bits: int) -> int:
    """Signed integers travel in unsigned fields. Some nodes extend the sign to the field's width and some don't."""
    bits = min(_INTEGER_BITS.get(datatype, 64), field_bits)
    value &= (1 << bits) - 1
    is_signed = datatype.startswith("Int") or (datatype == "DateTime" and bits == 64)
    return value - (1 << bits) if is_signed and value >> (bits - 1) else value


def _shortest(value: float) -> float:
    """Return 21.3 and not 21.299999237060547, which is the same 32-bit float."""
    if abs(value) < 3.4e38:
        for digits in (6, 7, 8, 9):
            if _FLOAT.unpack(_FLOAT.pack(short := float(f"{value:.{digits}g}")))[0] == value:
                return short
    return value


def _array(data: bytes, datatype: str, budget: Budget) -> list[Any]:
    if datatype == "StringArray":
        budget.spend(data.count(0))
        return [text(item) for item in data.removesuffix(b"\0").split(b"\0")] if data else []
    if datatype == "BooleanArray":
        count = int.from_bytes(data[:4], "little")
        if data and count > 8 * (len(data) - 4):
            raise BadValueError(f"a BooleanArray of {len(data)} bytes can't hold {count} values")
        budget.spend(count)
        return [bool(data[4 + index // 8] & 0x80 >> index % 8) for index in range(count)]
    code = _ARRAY_FORMATS[datatype]
    count, rest = divmod(len(data), struct.calcsize(f"<{code}"))
    if rest:
        raise BadValueError(f"{len(data)} bytes are not a whole {datatype}")
    budget.spend(count)
    items = struct.unpack(f"<{count}{code}", data)
    return list(map(_shortest, items) if code == "f" else items)


def _rows(dataset: Any, budget: Budget) -> list[dict[str, Any]]:
    budget.spend(len(dataset.columns) + len(dataset.types))
    names, types = list(map(text, dataset.columns)), list(map(type_name, dataset.types))
    rows = len(dataset.rows)
    budget.spend(rows * (2 + len(names)), rows * sum(map(len, names)))
    if len(types) != len(names) or any(len(row.cells) != len(names) for row in dataset.rows):
        raise BadValueError(f"a DataSet has {len(names)} columns, but another number of types or cells")
    return [
        {name: read_value(cell, kind, budget) for name, kind, cell in zip(names, types, row.cells, strict=True)}
        for row in dataset.rows
    ]
