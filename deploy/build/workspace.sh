# shellcheck shell=bash disable=SC2034 # The scripts that source this use the array.
# The packages and features of the development build, which deploy/local/up and the tests share. Any other selection
# compiles the libraries again. Failpoints and the simulator's mutants do nothing until a test switches them on.
workspace=(--workspace --features "node/failpoints,simulation/enabled")
