"""Short codes, such as "4821-apple-tiger-wagon", which a person can type in place of an invite.

An invite is too long to type, and a few words are too weak to serve as a key. The two machines
therefore run a password-authenticated key exchange with the words, as magic-wormhole does, and send
the real invite under the resulting key. Somebody who records the exchange can't test guesses
against it. Somebody who takes part in it gets one guess, which ends the code.

- `code.py` makes and parses codes, with the words of `words.py`.
- `exchange.py` explains the exchange and has its messages and cryptography. Read it first.
- `offers.py` is the inviting peer's side, and `redeem.py` is the joining machine's.
- `nearby.py` lets the joining machine find the peer by multicast DNS.
"""
