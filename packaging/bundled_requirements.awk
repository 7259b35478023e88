# Lists the dependencies to bundle, with hashes: `awk -f bundled_requirements.awk run.txt dev.txt`.
# It takes all of run.txt except the build tools. From dev.txt, it takes the clients for external stores.
/^[a-z]/ && NR == FNR {
  include = !/^(editables|hatchling|packaging|pathspec|pluggy|tomlkit|trove-classifiers)==/
}
/^[a-z]/ && NR != FNR {
  include = /^(async-timeout|kazoo|redis)==/
}
include
