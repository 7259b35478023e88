"""Moves an ACME account to another key (RFC 8555, section 7.3.5). Only the order process imports this."""

import json

from acme import client, errors, jws, messages
from josepy.jwa import ES256
from josepy.jwk import JWKEC


def move_account(ca: client.ClientV2, former: JWKEC) -> bool:
    """
    Give the account of the key `former` to the client's key, unless that key has an account already.

    Returns whether an account was moved. The client is left without an account.
    """
    signer = ca.net.key
    assert signer is not None, "internal error: the ACME client has no key"
    try:
        ca.net.key = former
        account_url = _find_account(ca)
        ca.net.key = signer
        if not account_url or _find_account(ca):
            return False
        if not (url := getattr(ca.directory, "keyChange", "")):
            raise errors.Error("the CA does not support key changes")
        change = json.dumps({"account": account_url, "oldKey": former.public_key().to_json()})
        inner = jws.JWS.sign(change.encode(), key=signer, alg=ES256, nonce=None, url=url)
        ca.net.key = former
        ca.net.account = messages.RegistrationResource(uri=account_url, body=messages.Registration())
        ca._post(url, inner)
        return True
    finally:
        ca.net.key, ca.net.account = signer, None


def _find_account(ca: client.ClientV2) -> str:
    """Return the URL of the account of the client's key, or "" if it has none."""
    try:
        url: str = ca.new_account(messages.NewRegistration(only_return_existing=True)).uri
    except errors.ConflictError as known:
        return known.location
    except messages.Error as error:
        if error.code == "accountDoesNotExist":
            return ""
        raise
    ca.net.account = None
    return url
