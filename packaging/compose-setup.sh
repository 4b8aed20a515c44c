#!/bin/sh
# Creates the folders of four banks and their charter in /banks, or in the folder that is given, unless they are there.
set -eu
cd "${1:-/banks}"
banks="bank-a bank-b bank-c bank-d"
[ ! -e bank-a/charter/charter.toml ] || exit 0

index=0
for bank in $banks; do
    p2pfl init "$bank" --announce "/dns/$bank/tcp/4001"
    printf 'peers = 4\nindex = %d\n' $index >> "$bank/peer.toml"
    # The log goes to the container's. With this port, the image's health check also notices a peer that hangs.
    sed -i 's/^level = "off"/level = "info"/; s/^port = 0/port = 9464/' "$bank/peer.toml"
    index=$((index + 1))
done
work=$(mktemp -d)
p2pfl charter new "$work/charter" --task digits --rounds 20
for bank in $banks; do p2pfl charter join "$work/charter/charter.toml" --config "$bank"; done
for bank in $banks; do p2pfl charter sign "$work/charter/charter.toml" --config "$bank"; done
for bank in $banks; do
    sed -i 's|^charter = .*|charter = "charter/charter.toml"|' "$bank/peer.toml"
    cp -r "$work/charter" "$bank/charter"
    [ "$(id -u)" != 0 ] || chown -R 10001:10001 "$bank"
done
rm -r "$work"
