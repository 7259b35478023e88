# Lists the dependencies to bundle, with hashes: `awk -f brought.awk run.txt dev.txt`. Takes all of
# run.txt except the build tools, and from dev.txt the libraries for the bundled plugins and the
# clients for external stores.
/^[a-z]/ && NR == FNR {
  wanted = !/^(editables|hatchling|packaging|pathspec|pluggy|tomlkit|trove-classifiers)==/
}
/^[a-z]/ && NR != FNR {
  wanted = /^(argon2-cffi|argon2-cffi-bindings|bcrypt|brotli|pyjwt|zstandard|async-timeout|kazoo|redis)==/
}
wanted
