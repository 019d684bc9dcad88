"""The microblog's server side. A web application's handlers would call the class Microblog; here, a command line does.

docs/procedures/microblog.md explains it. The cluster's address and the server's credentials come from CIRRUS_ENDPOINTS,
CIRRUS_CREDENTIALS and CIRRUS_TOKEN.
"""

import argparse
import getpass
import hashlib
import hmac
import os
import re
import secrets
import sys

import cirrus

PASSWORD_LENGTH_MIN = 8
# OWASP's parameters for 16 MiB of memory. Each hash names its own, so you can raise them later.
SCRYPT_COST = {"n": 2**14, "r": 8, "p": 5}
SCRYPT_MEMORY_BYTES_MAX = 256 * 1024 * 1024


class Refused(Exception):
    """The person's request is wrong. The message may be shown to that person."""


def scrypt(password, salt, n, r, p):
    return hashlib.scrypt(password.encode(), salt=bytes.fromhex(salt), n=n, r=r, p=p, maxmem=SCRYPT_MEMORY_BYTES_MAX).hex()


def hash_password(password):
    salt = secrets.token_hex(16)
    return "scrypt:{n}:{r}:{p}:{salt}:{digest}".format(salt=salt, digest=scrypt(password, salt, **SCRYPT_COST), **SCRYPT_COST)


def verify_password(password, password_hash):
    _, n, r, p, salt, digest = password_hash.split(":")
    return hmac.compare_digest(scrypt(password, salt, int(n), int(r), int(p)), digest)


def parse_token(token):
    """Returns a token's account, and the digest of its secret. The cluster stores only the digest, so a backup has no tokens."""
    if not re.fullmatch(r"[0-9a-f]{32}\.[0-9a-f]{64}", token):
        raise Refused("log in first")
    account, secret = token.split(".")
    return account, hashlib.sha256(secret.encode()).hexdigest()


class Microblog:
    """Each method raises Refused if the request is wrong, and cirrus.CirrusError if the cluster fails."""

    def __init__(self, db):
        self._db = db

    def register(self, handle, password):
        if len(password) < PASSWORD_LENGTH_MIN:
            raise Refused(f"a password has at least {PASSWORD_LENGTH_MIN} characters")
        account = secrets.token_hex(16)
        self._call("accounts.register", [account, self._handle_key(handle)], hash_password(password))

    def log_in(self, handle, password):
        """Returns the token of a new session, which a web application would put into a cookie."""
        account = self._find(handle)
        password_hash = self._call("accounts.begin_login", [account])
        if not verify_password(password, password_hash):
            raise Refused("wrong password")

        token = f"{account}.{secrets.token_hex(32)}"
        _, session = parse_token(token)
        self._call("accounts.finish_login", [account], session)
        return token

    def log_out(self, token):
        account, session = parse_token(token)
        self._call("accounts.log_out", [account], session)

    def profile(self, handle):
        return self._call("accounts.profile", [self._find(handle)])

    def follow(self, token, handle):
        account, session = parse_token(token)
        self._call("follows.follow", [account, self._find(handle)], session)

    def unfollow(self, token, handle):
        account, session = parse_token(token)
        self._call("follows.unfollow", [account, self._find(handle)], session)

    def post(self, token, text):
        account, session = parse_token(token)
        self._call("posts.publish", [account], session, text)

    def timeline(self, token, page_size, cursor=None):
        """Returns a page's posts, the newest first, and the cursor for the next page, or None after the last page."""
        account, session = parse_token(token)
        page = self._call("posts.timeline", [account], session, page_size, cursor)
        return page["posts"], page.get("cursor")

    def delete_account(self, token):
        account, session = parse_token(token)
        self._call("accounts.delete", [account], session)

    def _find(self, handle):
        return self._call("accounts.find", [self._handle_key(handle)])

    @staticmethod
    def _handle_key(handle):
        """Ada, ada and @ada are the same handle."""
        return "@" + handle.removeprefix("@").lower()

    def _call(self, procedure, keys, *arguments):
        try:
            return self._db.call(procedure, *arguments, keys=keys)
        except cirrus.ProcedureFailed as error:
            # A failure without a reason is a bug, whose message is not for the public.
            if error.procedure_reason:
                raise Refused(error.message) from error
            raise


def parse_arguments():
    parser = argparse.ArgumentParser(epilog="Passwords are read from standard input, and the session's token from SESSION.")
    commands = parser.add_subparsers(dest="command", required=True)
    for name in ["register", "log-in", "profile", "follow", "unfollow"]:
        commands.add_parser(name).add_argument("handle")
    commands.add_parser("post").add_argument("text")
    timeline = commands.add_parser("timeline")
    timeline.add_argument("--limit", type=int, default=20)
    timeline.add_argument("--cursor")
    commands.add_parser("log-out")
    commands.add_parser("delete-account")
    return parser.parse_args()


def read_password():
    return getpass.getpass() if sys.stdin.isatty() else sys.stdin.readline().removesuffix("\n")


def run(blog, arguments, token):
    if arguments.command == "register":
        blog.register(arguments.handle, read_password())
    elif arguments.command == "log-in":
        print(blog.log_in(arguments.handle, read_password()))
    elif arguments.command == "profile":
        print("{handle}: posts {posts}, followers {followers}, following {following}, badges {badges}".format(**blog.profile(arguments.handle)))
    elif arguments.command == "follow":
        blog.follow(token, arguments.handle)
    elif arguments.command == "unfollow":
        blog.unfollow(token, arguments.handle)
    elif arguments.command == "post":
        blog.post(token, arguments.text)
    elif arguments.command == "timeline":
        posts, cursor = blog.timeline(token, arguments.limit, arguments.cursor)
        for post in posts:
            print("{handle}: {text}".format(**post))
        if cursor:
            print(f"older posts: --cursor {cursor}")
    elif arguments.command == "log-out":
        blog.log_out(token)
    elif arguments.command == "delete-account":
        blog.delete_account(token)


def main():
    arguments = parse_arguments()
    try:
        run(Microblog(cirrus.connect()), arguments, os.environ.get("SESSION", ""))
    except Refused as refusal:
        sys.exit(f"refused: {refusal}")


if __name__ == "__main__":
    main()
