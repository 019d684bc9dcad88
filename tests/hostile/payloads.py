"""Generates the hostile data for data.py."""

import collections
import dataclasses
import functools
import itertools
import math
import string
import struct

KIB = 1024
MIB = 1024 * KIB
MASK = 0xFFFFFFFF
COLLISIONS = 130_000
WORD_LENGTH = 24


@dataclasses.dataclass
class Document:
    text: str
    # The actions of app.lua for which the text is hard.
    actions: list
    term: str = "x"


def size_near_limit(rng):
    """Limits are powers of two. Some count the bytes around the data, too."""
    return 2 ** rng.randint(12, 22) + rng.choice([-300, -1, 0, 1])


@functools.cache
def colliding_words():
    """Returns words that Luau's own hash, which reads short strings from their end, cannot tell apart."""

    def step(state, letter):
        return (state ^ ((state << 5) + (state >> 2) + ord(letter))) & MASK

    state = WORD_LENGTH
    choices = []
    for _ in range(WORD_LENGTH // 2):
        pairs_by_state = collections.defaultdict(list)
        for first, second in itertools.product(string.ascii_letters + string.digits, repeat=2):
            pairs_by_state[step(step(state, second), first)].append(first + second)
        state, pairs = max(pairs_by_state.items(), key=lambda item: len(item[1]))
        choices.insert(0, pairs)
    return ["".join(pairs) for pairs in itertools.islice(itertools.product(*choices), COLLISIONS)]


@functools.cache
def colliding_numbers():
    """Returns numbers, as texts, whose hash in Luau is 0. It runs the finalizer of MurmurHash64B backwards."""
    inverse = pow(0x5BD1E995, -1, MASK + 1)
    found = []
    for low in itertools.count():
        high = low >> 19
        low = (low * inverse & MASK) ^ (high >> 17)
        high = (high * inverse & MASK) ^ (low >> 22)
        low = (low * inverse & MASK) ^ (high >> 18)
        (number,) = struct.unpack("<d", struct.pack("<II", low, high))
        if 0 < number < math.inf:
            found.append(repr(number))
        if len(found) == COLLISIONS:
            return found


# --- Each of these returns a document of about `size` bytes.


def words(rng, size):
    return Document(",".join(colliding_words())[:size], ["split", "sort", "order"])


def numbers(rng, size):
    text = rng.choice([",".join(colliding_numbers()), "0" * size, "1e-320," * (size // 7)])
    return Document(text[:size], ["numbers", "sort"])


def similar_words(rng, size):
    word = "a" * rng.choice([0, 1, 40, size // 50]) + ","
    return Document(word * (size // len(word)), ["split", "sort", "order"])


def json_document(text):
    return Document(text, ["decode", "encode", "tree", "patch"])


def colliding_json(rng, size):
    names = colliding_words()[: size // (WORD_LENGTH + 5)]
    if rng.random() < 0.5:
        return json_document("[" + ",".join(f'"{name}"' for name in names) + "]")
    return json_document("{" + ",".join(f'"{name}":1' for name in names) + "}")


def wide_json(rng, size):
    item = rng.choice(["0", "[]", "{}", '{"a":0}', '"\\u0000"', "[" * 20 + "]" * 20]) + ","
    return json_document("[" + item * (size // len(item)) + "0]")


def deep_json(rng, size):
    depth = rng.choice([23, 25, 127, 129, 999, size // 6])
    name = "." * max(1, size // depth - 5)
    return json_document(f'{{"{name}":' * depth + "0" + "}" * depth)


def slow_pattern(rng, size):
    term = rng.choice(["a*" * 20 + "b", ".-.-.-b", "(a*)%1b", "%bab", "[" + "b" * 2000 + "a]*c", "a?" * 100 + "b", ""])
    return Document("a" * size, ["match"], term)


def slow_search(rng, size):
    return Document("a" * size, ["find", "replace"], rng.choice(["a", "a" * min(size // 2, 30 * KIB) + "b"]))


def slow_wildcards(rng, size):
    term = rng.choice(["%a" * 100, "*a" * 100, "%" + "_a" * 400, "*" + "[a-b]" * 200])
    return Document("a" * size, ["like", "glob"], term + "b")


def spaces(rng, size):
    return Document("a" + " " * (size - 2) + "a", ["trim", "order"])


JSON_DOCUMENTS = [colliding_json, wide_json, deep_json]
DOCUMENTS = [words, numbers, similar_words, slow_pattern, slow_search, slow_wildcards, spaces, *JSON_DOCUMENTS]


# --- Protobuf.


def varint(number):
    if number < 128:
        return bytes([number])
    return bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, content):
    """Encodes a field with bytes or a message."""
    return varint(number << 3 | 2) + varint(len(content)) + content


def call_request(function, key, *arguments):
    return field(1, f"app.{function}".encode()) + field(2, key.encode()) + b"".join(field(3, text.encode()) for text in arguments)


def bloated_call(rng, user, size):
    """Returns a CallRequest that is tiny with gzip, has about `size` bytes without, and is far larger once it is decoded."""
    nil = field(1, b"")
    element = field(1, nil)
    for _ in range(rng.choice([0, 1, 20])):
        element = field(1, field(6, element))
    return call_request("echo", user) + field(7, field(6, element * (size // len(element))))


def subscribe_request(calls):
    return b"".join(field(1, field(2, call)) for call in calls)
