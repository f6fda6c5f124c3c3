"""Damages a partition's segment."""


def flip(directory, near):
    (segment,) = directory.glob("*.log")
    data = bytearray(segment.read_bytes())
    data[data.index(near)] ^= 1
    segment.write_bytes(data)
