"""Writes the batches of document.json anew, from docs/internals/document.md alone: python3 document.py

A second implementation of the format. Needs the package `cryptography`.
"""
import hashlib
import json
import pathlib

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

RAW = (Encoding.Raw, PublicFormat.Raw)


def sha512(*parts):
    return hashlib.sha512(b"".join(parts)).digest()


def a_key(number):
    """The first key from a counter whose mesh address begins with fc."""
    counter = number << 32
    while True:
        counter += 1
        key = Ed25519PrivateKey.from_private_bytes(counter.to_bytes(8, "little") + bytes(24))
        public = key.public_key().public_bytes(*RAW)
        if sha512(sha512(public))[0] == 0xFC:
            return key, public


def count(number):
    out = b""
    while number >= 0x80:
        out, number = out + bytes([number & 0x7F | 0x80]), number >> 7
    return out + bytes([number])


def text(value):
    return count(len(value.encode())) + value.encode()


def batch(key, cluster, time, previous, note, changes, admits=()):
    """`changes`: (path, JSON text or None, birth, saw), sorted by path."""
    secret, public = key
    body = public + time.to_bytes(8, "little") + previous.to_bytes(8, "little") + text(note)
    body += count(len(admits)) + b"".join(admits) + count(len(changes))
    before = []
    for path, value, birth, saw in changes:
        shared = 0
        while shared < min(len(before), len(path)) and before[shared] == path[shared]:
            shared += 1
        body += count(shared) + count(len(path) - shared) + b"".join(map(text, path[shared:]))
        body += bytes([(value is not None) | (birth is not None) << 1 | (saw is not None) << 2])
        body += b"" if birth is None else birth.to_bytes(8, "little")
        body += b"" if saw is None else count(saw)
        body += b"" if value is None else text(value)
        before = path
    return b"\2" + secret.sign(b"raptor/1 document\0\2" + cluster + body) + body


def main():
    key = a_key(1)
    cluster = sha512(b"raptor/1 cluster\0", (1).to_bytes(8, "little"), b"test")[:16]
    second = 1000 << 16
    samples = [
        (second, 0, "set a number", [(["config", "a"], "123456789012345678901234567890", None, None)]),
        (second + 1, second, "", [(["config", "a"], None, None, 0)]),
        (9 * second, second + 1, "in a record", [(["machines", "7f", "state"], '"running"', second, 7000)]),
        (9 * second + 1, 9 * second, "groß", [
            (["config", "k"], "{}", None, 300), (["config", "k", "x"], "[1,{\"y\":null}]", None, None),
            (["config", "k", "x y"], "1.50", None, None), (["config", "l"], "false", None, None)]),
    ]
    batches, raw = [], []
    for time, previous, note, changes in samples:
        raw.append(batch(key, cluster, time, previous, note, changes))
        batches.append({
            "hex": raw[-1].hex(), "id": hashlib.sha256(raw[-1]).hexdigest()[:32], "time": time,
            "previous": previous, "note": note,
            "changes": [[path, None if value is None else json.loads(value)] for path, value, _, _ in changes]})

    def wrong(why, time=second, previous=0, note="", changes=((["a"], "1", None, None),)):
        return {"why": why, "hex": batch(key, cluster, time, previous, note, changes).hex()}
    one = raw[0]
    refused = [
        {"why": "cut off", "hex": one[:-1].hex()}, {"why": "bytes follow", "hex": (one + b"\0").hex()},
        {"why": "another version", "hex": (b"\3" + one[1:]).hex()},
        wrong("not later than the batch before", previous=second),
        wrong("the note is too long", note="x" * 501),
        wrong("a path without keys", changes=[([], "1", None, None)]),
        wrong("65 keys", changes=[(["k"] * 65, "1", None, None)]),
        wrong("a key of 1025 bytes", changes=[(["k" * 1025], "1", None, None)]),
        wrong("a path twice", changes=[(["a"], "1", None, None)] * 2),
        wrong("paths out of order", changes=[(["b"], "1", None, None), (["a"], "1", None, None)]),
        wrong("an object with keys", changes=[(["a"], '{"b":1}', None, None)]),
        wrong("not JSON", changes=[(["a"], "01", None, None)]),
        wrong("beyond a double", changes=[(["a"], "1e999", None, None)]),
        wrong("birth after the change", changes=[(["a"], "1", second, None)]),
    ]
    path = pathlib.Path(__file__).with_name("document.json")
    vectors = json.loads(path.read_text())
    parts = []
    for name, items in (("histories", vectors["histories"]), ("batches", batches), ("refused", refused)):
        lines = ",\n".join(json.dumps(item, separators=(",", ":"), ensure_ascii=False) for item in items)
        parts.append(f'"{name}":[\n{lines}\n]')
    path.write_text("{" + ",\n".join(parts) + "}\n")


if __name__ == "__main__":
    main()
