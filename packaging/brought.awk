# What a package brings, with digests: `awk -f brought.awk run.txt dev.txt`. Of the first all but
# what builds us; of the tests' lock the libraries of plugins that come with Accord, and those that
# speak to a group's store.
/^[a-z]/ && NR == FNR {
  wanted = !/^(editables|hatchling|packaging|pathspec|pluggy|tomlkit|trove-classifiers)==/
}
/^[a-z]/ && NR != FNR {
  wanted = /^(argon2-cffi|argon2-cffi-bindings|bcrypt|brotli|pyjwt|zstandard|async-timeout|kazoo|redis)==/
}
wanted
