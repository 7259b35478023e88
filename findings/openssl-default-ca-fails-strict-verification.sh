#!/usr/bin/env bash
# OpenSSL 3.0 (3.0.20, as packaged in Debian 12)
#
# Expected: A certificate authority created by `openssl req -x509` with the defaults satisfies
# OpenSSL's own strict rules.
# Actual: It lacks the key usage extension, and `-x509_strict` rejects the certificates that it has
# signed.
#
#   as usual: b.pem: OK
#   strictly: error 92 at 1 depth lookup: CA cert does not include key usage extension
#
# Behind a proxy: Since Python 3.13, `ssl.create_default_context()` is strict. After a system
# upgrade, a health check or client written in Python stops trusting a self-made CA, while curl,
# nginx and browsers still accept it.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
{
  openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -subj '/CN=Home' -days 30
  openssl req -newkey rsa:2048 -nodes -keyout b.key -out b.csr -subj '/CN=b.example'
  openssl x509 -req -in b.csr -CA ca.pem -CAkey ca.key -out b.pem -days 30
} 2> log

openssl version
echo "as usual: $(openssl verify -CAfile ca.pem b.pem)"
strictly=$(openssl verify -x509_strict -CAfile ca.pem b.pem 2>&1 || true)
echo "strictly: $(grep -m1 . <<< "${strictly#*$'\n'}")"
[[ $strictly = *"error 92 "* ]]
