"""Steps 1 and 4 to 6 of docs/design/transfers.md at the offerer, in plain integers. It shares no code with p2pfl.

`python -m tests.mpc.transfers.plain` prints the known answers, in about two minutes.
"""

import hashlib
import itertools

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

CIPHERS = {"aes": (algorithms.AES, 32), "sm4": (algorithms.SM4, 16)}
MATRIX, GIVEN, FIRST_CHILDREN, TREE_KEYS, PAD_KEYS, GROWTH_KEYS = range(6)
"""Each input is the keystream under a key whose bytes all are its number. GIVEN has Δ, and then the first seeds."""


class PlainOfferer:
    def __init__(self, cipher, trees, height):
        self.algorithm, self.key_bytes = CIPHERS[cipher]
        self.trees = trees
        self.height = height
        self.streams = [
            Cipher(self.algorithm(bytes([number]) * self.key_bytes), modes.CTR(bytes(16))).encryptor()
            for number in range(6)
        ]
        self.delta = self.block(GIVEN) | 1
        self.seeds = [self.block(GIVEN) & ~1 for _ in range(65536 + trees * height)]
        self.places = [self.draw(MATRIX, 2 * trees * 2**height) for _ in range(10)]
        self.pad_hashes = self.changing_hashes(PAD_KEYS)
        self.growth_hashes = self.changing_hashes(GROWTH_KEYS)

    def draw(self, stream, count):
        return self.streams[stream].update(bytes(count))

    def block(self, stream):
        return int.from_bytes(self.draw(stream, 16), "little")

    def new_hash(self, stream):
        cipher = Cipher(self.algorithm(self.draw(stream, self.key_bytes)), modes.ECB()).encryptor()  # noqa: S305

        def hashed(x):
            high, low = divmod(x, 2**64)
            sigma = high + (low ^ high) * 2**64
            return int.from_bytes(cipher.update(sigma.to_bytes(16, "little")), "little") ^ sigma

        return hashed

    def changing_hashes(self, stream):
        while True:
            yield from itertools.repeat(self.new_hash(stream), 8192)

    def group(self, seeds):
        """Return the message and the leaves of 50 trees."""
        hashed = self.new_hash(TREE_KEYS)
        trees = [[self.delta] for _ in range(50)]
        message = []
        for level in range(self.height):
            for nodes in trees:
                left = [hashed(x) for x in nodes] if level else [self.block(FIRST_CHILDREN)]
                right = [x ^ child for x, child in zip(nodes, left, strict=True)]
                nodes[:] = left + right
                total = next(seeds)
                for child in left:
                    total ^= child
                message.append(total)
        return message, [nodes[place] & ~1 for place in range(2**self.height) for nodes in trees]

    def batch(self):
        """Return the message and all outputs of the next batch."""
        tree_seeds = iter(self.seeds[65536:])
        message = []
        outputs = []
        for _ in range(self.trees // 50):
            sums, leaves = self.group(tree_seeds)
            message += sums
            outputs += leaves
        for places in self.places:
            for at in range(len(outputs)):
                outputs[at] ^= self.seeds[places[2 * at] + 256 * places[2 * at + 1]]
        self.seeds = outputs[: len(self.seeds)]
        return message, outputs

    def pad(self, output, size):
        """Return the pad of the next output."""
        pad = next(self.pad_hashes)(output)
        if size <= 16:
            return joined([pad])[:size]
        return joined(next(self.growth_hashes)(pad ^ counter) for counter in range((size + 15) // 16))[:size]


def joined(blocks):
    return b"".join(block.to_bytes(16, "little") for block in blocks)


def digest(data):
    return hashlib.sha256(data).hexdigest()[:16]


def known_answers(cipher, trees, height):
    """Return the digests of the first batch: of its message, its outputs, and its pads H(q)."""
    offerer = PlainOfferer(cipher, trees, height)
    message, outputs = offerer.batch()
    pads = b"".join(offerer.pad(output, 16) for output in outputs[len(offerer.seeds) :])
    return digest(joined(message)), digest(joined(outputs)), digest(pads)


if __name__ == "__main__":
    for cipher, (trees, height) in itertools.product(CIPHERS, [(2400, 9), (850, 10)]):
        print(cipher, trees, height, *known_answers(cipher, trees, height))  # noqa: T201
