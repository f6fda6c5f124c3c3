"""Compresses and decompresses record batches with every Kafka codec.

The input is untrusted, so each codec stops at a limit on its output before allocating memory for it. zstd and gzip
are in the standard library. snappy and LZ4 need cramjam, which an edge does not install.
"""

import struct
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from types import ModuleType
from typing import Final, NamedTuple

from tidegate_wire.extras import install_command
from tidegate_wire.records.errors import CodecMissing, MalformedRecords, RecordsTooLarge
from tidegate_wire.records.header import Buffer, Compression

ZSTD_LEVEL_DEFAULT: Final = 3
"""zstd's own default: about 300 MB/s on one core, and most of what higher levels save."""

_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_ZSTD_WINDOW_LOG_MAX: Final = 23
_ZSTD_WINDOW_BYTES_MAX: Final = 2**_ZSTD_WINDOW_LOG_MAX
"""What RFC 8878 asks every decoder to support; a frame that wants more memory than this is refused."""
_ZSTD_LIMITED_WINDOW: Final[dict[int, int]] = {zstd.DecompressionParameter.window_log_max: _ZSTD_WINDOW_LOG_MAX}
_ZSTD_ANY_WINDOW: Final[dict[int, int]] = {
    zstd.DecompressionParameter.window_log_max: zstd.DecompressionParameter.window_log_max.bounds()[1]
}
"""For a frame that states its size. The decoder allocates no more than that size, whatever the window is."""
_ZSTD_FRAMES_MAX: Final = 1_024
"""Producers write one frame. Each further one needs a new decoder, so a batch of tiny frames would take seconds."""
_ZSTD_BLOCK_BYTES_MAX: Final = 128 * 1024
_ZSTD_BLOCK_HEAD_BYTES: Final = 3
_ZSTD_BLOCK_RLE: Final = 1
_ZSTD_BLOCK_COMPRESSED: Final = 2
_SNAPPY_RATIO_MAX: Final = 22
"""Three bytes of snappy stand for at most 64."""
_CHUNK_BYTES: Final = 256 * 1024
_SMALL_BYTES: Final = 2_048
"""For records up to this size, setting up a compressor takes longer than compressing."""
_GZIP_WBITS: Final = 31
_GZIP_SMALL: Final = (28, 5)
"""`wbits` and `memLevel` for them, with an eighth of the usual memory."""
_GZIP_LEVEL: Final = 2
"""On sensor readings, this is twice as fast as zlib's default level, and its output is a seventh larger."""
_GZIP_HEADER_BYTES: Final = 10
_GZIP_EMPTY_BLOCK: Final = b"\0\0\0\xff\xff"
_GZIP_MEMBERS_MAX: Final = 16
"""The most gzip members.

Producers write one. Each further member copies the data after it, so thousands of tiny ones would take a minute.
"""

_XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER_BYTES: Final = 16
"""Magic, version and compatible version (int32 each), written by snappy-java around blocks of raw snappy."""
_XERIAL_BLOCK: Final = struct.Struct(">i")

_LZ4_MAGIC: Final = 0x184D2204
_LZ4_FRAME_HEAD: Final = struct.Struct("<IBB")  # magic, flags, block descriptor
_LZ4_BLOCK_HEAD: Final = struct.Struct("<I")
_LZ4_FLAG_BLOCK_CHECKSUM: Final = 0x10
_LZ4_FLAG_CONTENT_SIZE: Final = 0x08
_LZ4_FLAG_CONTENT_CHECKSUM: Final = 0x04
_LZ4_FLAG_DICTIONARY: Final = 0x01
_LZ4_BLOCK_BYTES_MAX: Final = {4: 64 * 1024, 5: 256 * 1024, 6: 1024 * 1024, 7: 4 * 1024 * 1024}

_spare_compressors: Final[list[zstd.ZstdCompressor]] = []
"""Creating a compressor takes longer than compressing a small batch, and threads must not share one.

One that has had a large batch is not kept, because it would keep its memory.
"""


class _ZstdHeader(NamedTuple):
    """The fields of a frame's header (RFC 8878, section 3.1.1.1). The library reports only the content size."""

    size_bytes: int
    content_bytes: int | None
    window_bytes: int


def compress_zstd(data: bytes, level: int = ZSTD_LEVEL_DEFAULT) -> bytes:
    """`data` as one zstd frame with its content size."""
    is_kept = level == ZSTD_LEVEL_DEFAULT and len(data) <= _SMALL_BYTES
    spares = _spare_compressors if is_kept else []
    try:
        compressor = spares.pop()
    except IndexError:
        compressor = zstd.ZstdCompressor(level)
    frame = compressor.compress(data, zstd.ZstdCompressor.FLUSH_FRAME)
    spares.append(compressor)
    return frame


def compress(codec: Compression, data: bytes, bytes_max: int = 2**31 - 1) -> bytes:
    """Compress a batch's records in the form that Kafka's clients read.

    Raises:
        RecordsTooLarge: the result takes more than `bytes_max` bytes.
        CodecMissing: the codec's package is not installed.
    """
    if codec is Compression.GZIP:
        data = b"".join(gzip_pieces(data, bytes_max))
    elif codec is Compression.ZSTD:
        data = compress_zstd(data)
    elif codec is Compression.SNAPPY:
        data = bytes(_cramjam("snappy").snappy.compress_raw(data))
    elif codec is Compression.LZ4:
        compressor = _cramjam("LZ4").lz4.Compressor(level=0, block_linked=False)  # Java refuses linked blocks
        compressor.compress(data)
        data = bytes(compressor.finish())
    if len(data) > bytes_max:
        raise _too_large(bytes_max)
    return data


def gzip_pieces(data: bytes, bytes_max: int) -> Iterator[bytes]:
    """Yield one gzip member in pieces, each after about a millisecond of work.

    Raises RecordsTooLarge as soon as the pieces exceed `bytes_max` bytes.
    """
    sizes = _GZIP_SMALL if len(data) <= _SMALL_BYTES else (_GZIP_WBITS, zlib.DEF_MEM_LEVEL)
    compressor, view, room = zlib.compressobj(_GZIP_LEVEL, zlib.DEFLATED, *sizes), memoryview(data), bytes_max
    for start in range(0, len(data) or 1, _CHUNK_BYTES):
        piece = compressor.compress(view[start : start + _CHUNK_BYTES])
        if start + _CHUNK_BYTES >= len(data):
            piece += compressor.flush()
        if (room := room - len(piece)) < 0:
            raise _too_large(bytes_max)
        yield piece


def pad_gzip(member: Buffer, extra_bytes: int) -> bytes:
    """Lengthen what `gzip_pieces` wrote by up to `extra_bytes` of empty stored blocks (RFC 1951, 3.2.4)."""
    padding = _GZIP_EMPTY_BLOCK * (extra_bytes // len(_GZIP_EMPTY_BLOCK))
    return b"".join((member[:_GZIP_HEADER_BYTES], padding, member[_GZIP_HEADER_BYTES:]))


def pad_zstd(frame: Buffer, extra_bytes: int) -> bytes:
    """Lengthen a zstd frame by up to `extra_bytes` of empty blocks, whose headers are all zeros (RFC 8878, 3.1.1.2)."""
    start = _zstd_header(frame).size_bytes
    return b"".join((frame[:start], bytes(extra_bytes - extra_bytes % _ZSTD_BLOCK_HEAD_BYTES), frame[start:]))


def decompress(codec: Compression, data: Buffer, bytes_max: int) -> Buffer:
    """Decompress a batch's records. With the codec NONE, return `data` itself.

    Raises:
        RecordsTooLarge: they take more than `bytes_max` bytes.
        MalformedRecords: `data` is not what `codec` writes.
        CodecMissing: the codec's package is not installed.
    """
    return _DECOMPRESSORS[codec](data, bytes_max)


def decompressed_bytes_max(codec: int, data: Buffer) -> int:
    """Return the most bytes that a batch's records decompress to, without decompressing them.

    This trusts the sizes that the data states, and expects one zstd frame or gzip member, as Kafka's producers write.
    Data that is malformed counts with its own size, because no reader decompresses it.
    """
    try:
        if codec == Compression.ZSTD:
            stated = _zstd_content_bytes(data)
            return _zstd_output_bytes_max(data) if stated is None else stated
        if codec == Compression.LZ4:
            return _lz4_output_bytes_max(memoryview(data))
    except MalformedRecords:
        return len(data)
    if codec == Compression.GZIP:
        return int.from_bytes(data[-4:], "little")
    return len(data) * (_SNAPPY_RATIO_MAX if codec == Compression.SNAPPY else 1)


def _zstd_output_bytes_max(data: Buffer) -> int:
    """Return the most bytes that a zstd frame can hold, from its block headers (RFC 8878, section 3.1.1.2)."""
    total, position, is_last = 0, _zstd_header(data).size_bytes, False
    while position < len(data) and not is_last:
        head = int.from_bytes(data[position : position + _ZSTD_BLOCK_HEAD_BYTES], "little")
        is_last, kind, size_bytes = bool(head & 1), head >> 1 & 3, head >> 3
        total += _ZSTD_BLOCK_BYTES_MAX if kind == _ZSTD_BLOCK_COMPRESSED else size_bytes
        position += _ZSTD_BLOCK_HEAD_BYTES + (1 if kind == _ZSTD_BLOCK_RLE else size_bytes)
    return total


def portable_zstd_bytes(data: Buffer) -> int:
    """Return the decompressed size of a zstd frame, without decompressing it.

    Raises:
        MalformedRecords: the frame does not state its size, or needs more memory than every decoder has.
    """
    return _portable_frame(data)[0]


def _portable_frame(data: Buffer) -> tuple[int, int]:
    """Return the sizes of the content and of the window."""
    _, content_bytes, window_bytes = _zstd_header(data)
    if not content_bytes:
        raise MalformedRecords("zstd: the records are not in a frame that states its size")
    if window_bytes > _ZSTD_WINDOW_BYTES_MAX:
        raise MalformedRecords(f"zstd: a window of {window_bytes} bytes; the limit is {_ZSTD_WINDOW_BYTES_MAX}")
    return content_bytes, window_bytes


def _zstd_content_bytes(data: Buffer) -> int | None:
    """Return the size that the first frame states, if it does. The library checks the whole header for that."""
    try:
        return zstd.get_frame_info(data).decompressed_size
    except zstd.ZstdError as error:
        raise MalformedRecords("zstd: the records do not start with a frame header") from error


def _zstd_header(data: Buffer) -> _ZstdHeader:
    content_bytes = _zstd_content_bytes(data)
    if data[:4] != _ZSTD_MAGIC:
        raise MalformedRecords("zstd: the records start with a skippable frame")
    flags = data[4]
    size_bytes = 5 + (0, 1, 2, 4)[flags & 3] + (0, 2, 4, 8)[flags >> 6]  # with the dictionary id and the content size
    if flags & 0x20:  # a single segment has no window descriptor, and its content size takes at least one byte
        return _ZstdHeader(size_bytes + (flags < 0x40), content_bytes, content_bytes or 0)
    exponent, eighths = divmod(data[5], 8)
    return _ZstdHeader(size_bytes + 1, content_bytes, (8 + eighths) << (7 + exponent))


def decompress_portable_zstd(data: Buffer) -> bytes:
    """Decompress exactly one frame that every Kafka client can read. The caller has limited `portable_zstd_bytes`.

    A match may not reach further back than the frame's window. If one does, Java's client, which decodes a stream,
    fails or gets other bytes than librdkafka, which decodes into one buffer. Python also decodes a stream, so a copy of
    the frame whose window holds all the content shows what librdkafka would get.

    Raises:
        MalformedRecords: it is damaged, or bytes follow it.
    """
    content_bytes, window_bytes = _portable_frame(data)
    records = _unzstd_frame(data, content_bytes)
    if content_bytes > window_bytes:
        descriptor = (content_bytes.bit_length() - 10) << 3
        if _unzstd_frame(b"".join((data[:5], bytes([descriptor]), data[6:])), content_bytes) != records:
            raise MalformedRecords("zstd: the frame refers to bytes outside its window")
    return records


def _stored(data: Buffer, bytes_max: int) -> Buffer:
    if len(data) > bytes_max:
        raise _too_large(bytes_max)
    return data


def _gunzip(data: Buffer, bytes_max: int) -> bytes:
    output = b""
    try:
        for _ in range(_GZIP_MEMBERS_MAX):
            member = zlib.decompressobj(wbits=_GZIP_WBITS)
            output += member.decompress(data, bytes_max - len(output) + 1)
            if len(output) > bytes_max:
                raise _too_large(bytes_max)
            if not member.eof:
                raise MalformedRecords("gzip: the stream is truncated")
            data = member.unused_data
            if not data:
                return output
    except zlib.error as error:
        raise MalformedRecords(f"gzip: {error}") from error
    raise MalformedRecords(f"gzip: more than {_GZIP_MEMBERS_MAX} members")


def _unzstd(data: Buffer, bytes_max: int) -> bytes:
    """Decompress one frame that states its size, or any frames of a stream, as Kafka's Java client writes them."""
    if content_bytes := _zstd_content_bytes(data):
        if content_bytes > bytes_max:
            raise _too_large(bytes_max)
        return _unzstd_frame(data, content_bytes)
    try:
        return _unzstd_stream(memoryview(data), bytes_max)
    except zstd.ZstdError as error:
        raise MalformedRecords(f"zstd: {error}") from error


def _unzstd_frame(data: Buffer, content_bytes: int) -> bytes:
    decompressor = zstd.ZstdDecompressor(options=_ZSTD_ANY_WINDOW)
    try:
        records = decompressor.decompress(data, content_bytes + 1)
    except zstd.ZstdError as error:
        raise MalformedRecords(f"zstd: {error}") from error
    if not decompressor.eof or decompressor.unused_data or len(records) != content_bytes:
        raise MalformedRecords("zstd: the records are not exactly one frame of the stated size")
    return records


def _unzstd_stream(view: memoryview, bytes_max: int) -> bytes:
    pieces: list[bytes] = []
    room = bytes_max
    for _ in range(_ZSTD_FRAMES_MAX):
        frame_bytes = zstd.get_frame_size(view)  # it raises if the frame is truncated
        decompressor = zstd.ZstdDecompressor(options=_ZSTD_LIMITED_WINDOW)
        pieces.append(decompressor.decompress(view[:frame_bytes], room + 1))
        if (room := room - len(pieces[-1])) < 0:
            raise _too_large(bytes_max)
        if not (view := view[frame_bytes:]):
            return b"".join(pieces)
    raise MalformedRecords(f"zstd: more than {_ZSTD_FRAMES_MAX} frames")


def _unsnappy(data: Buffer, bytes_max: int) -> Buffer:
    view = memoryview(data)
    if bytes(view[: len(_XERIAL_MAGIC)]) != _XERIAL_MAGIC:
        return _unsnappy_block(view, bytes_max, bytes_max)
    output = bytearray()
    position, end = _XERIAL_HEADER_BYTES, len(view)
    while position < end:
        if end - position < _XERIAL_BLOCK.size:
            raise MalformedRecords("snappy: the stream is truncated in a block's length")
        (block_bytes,) = _XERIAL_BLOCK.unpack_from(view, position)
        position += _XERIAL_BLOCK.size
        if not 0 < block_bytes <= end - position:
            raise MalformedRecords(f"snappy: a block of {block_bytes} bytes where {end - position} are left")
        output += _unsnappy_block(view[position : position + block_bytes], bytes_max - len(output), bytes_max)
        position += block_bytes
    return output


def _unsnappy_block(block: memoryview, room: int, bytes_max: int) -> memoryview:
    snappy = _cramjam("snappy").snappy
    try:
        if snappy.decompress_raw_len(block) > room:
            raise _too_large(bytes_max)
        return memoryview(snappy.decompress_raw(block))
    except _cramjam("snappy").DecompressionError as error:
        raise MalformedRecords(f"snappy: {error}") from error


def _unlz4(data: Buffer, bytes_max: int) -> memoryview:
    cramjam = _cramjam("LZ4")
    output = bytearray(min(_lz4_output_bytes_max(memoryview(data)), bytes_max))
    try:
        size_bytes = cramjam.lz4.decompress_into(data, output)
    except cramjam.DecompressionError as error:
        # The output has room for all that the blocks can hold, unless the limit reduced it.
        if len(output) == bytes_max:
            raise RecordsTooLarge(f"LZ4: {error}; the limit is {bytes_max} bytes") from error
        raise MalformedRecords(f"LZ4: {error}") from error
    return memoryview(output)[:size_bytes]


def _lz4_output_bytes_max(view: memoryview) -> int:
    """Return the most bytes that the LZ4 frames in `view` can hold, from their block headers (LZ4 frame format 1.6)."""
    total = position = 0
    try:
        while position < len(view):
            magic, flags, descriptor = _LZ4_FRAME_HEAD.unpack_from(view, position)
            block_bytes_max = _LZ4_BLOCK_BYTES_MAX.get(descriptor >> 4)
            if magic != _LZ4_MAGIC or block_bytes_max is None or flags & _LZ4_FLAG_DICTIONARY:
                raise MalformedRecords("LZ4: not a frame that record batches use")
            position += _LZ4_FRAME_HEAD.size + (8 if flags & _LZ4_FLAG_CONTENT_SIZE else 0) + 1
            trailer_bytes = 4 if flags & _LZ4_FLAG_BLOCK_CHECKSUM else 0
            while True:
                (head,) = _LZ4_BLOCK_HEAD.unpack_from(view, position)
                position += _LZ4_BLOCK_HEAD.size
                if head == 0:
                    break
                block_bytes = head & 0x7FFF_FFFF
                total += block_bytes if head >> 31 else min(block_bytes_max, block_bytes * 255)
                position += block_bytes + trailer_bytes
            position += 4 if flags & _LZ4_FLAG_CONTENT_CHECKSUM else 0
    except struct.error as error:
        raise MalformedRecords("LZ4: the frame is truncated") from error
    return total


def _cramjam(codec: str) -> ModuleType:
    """The cramjam module, imported when the first batch needs it."""
    try:
        import cramjam  # noqa: PLC0415  # an edge runs without it
    except ImportError as error:
        raise CodecMissing(
            f"the batch is compressed with {codec}, which needs cramjam: {install_command('core')}"
        ) from error
    return cramjam


def _too_large(bytes_max: int) -> RecordsTooLarge:
    return RecordsTooLarge(f"the records take more than the limit of {bytes_max} bytes")


_DECOMPRESSORS: Final[dict[Compression, Callable[[Buffer, int], Buffer]]] = {
    Compression.NONE: _stored,
    Compression.GZIP: _gunzip,
    Compression.SNAPPY: _unsnappy,
    Compression.LZ4: _unlz4,
    Compression.ZSTD: _unzstd,
}
