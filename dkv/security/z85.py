"""Encode and decode Z85 (ZeroMQ RFC 32), the text form of Curve keys in ZeroMQ.

It is written here and not taken from pyzmq, so that certificates can be made and checked without
loading ZeroMQ.
"""

_ALPHABET = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
_VALUE = {letter: value for value, letter in enumerate(_ALPHABET)}


def z85(raw: bytes) -> bytes:
    """Encode bytes, whose length must be a multiple of 4. The text is 5/4 as long."""
    text = bytearray()
    for place in range(0, len(raw), 4):
        number = int.from_bytes(raw[place : place + 4], "big")
        text += bytes(_ALPHABET[number // 85**power % 85] for power in (4, 3, 2, 1, 0))
    return bytes(text)


def from_z85(text: bytes) -> bytes | None:
    """Decode Z85. Returns None if the text is not valid."""
    if len(text) % 5 or any(letter not in _VALUE for letter in text):
        return None
    raw = bytearray()
    for place in range(0, len(text), 5):
        number = 0
        for letter in text[place : place + 5]:
            number = number * 85 + _VALUE[letter]
        if number >= 2**32:
            return None
        raw += number.to_bytes(4, "big")
    return bytes(raw)
