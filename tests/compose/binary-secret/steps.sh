# A secret that is no text, such as a key store.
set -eu

printf '\377\000\376\r\n' >store.p12
up
see "binary secret" execute app od -An -tx1 /run/secrets/store
