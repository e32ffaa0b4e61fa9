#!/bin/sh
# Makes the folder `cluster`, with the id, the secrets and the certificates of a new cluster. Run it once, and keep the folder.
set -eu
cd "$(dirname "$0")"
umask 077

peers() { echo "$1-0.shardkv:7000,$1-1.shardkv:7000,$1-2.shardkv:7000"; }

shardkv init --out cluster --ctrl "$(peers shardkv-ctrl)" --group "$(peers shardkv-group1)" >/dev/null
cd cluster
# Host names are not checked, so all peers can have one certificate. They need no settings files.
mv server-0-0.crt peer.crt
mv server-0-0.key peer.key
rm server-*
cat >settings.env <<END
SHARDKV_CLUSTER=$(sed -n 's/^cluster = "\(.*\)"$/\1/p' cluster.toml)
SHARDKV_HEAL=true
# Remove the next line as soon as the cluster serves.
SHARDKV_FOUND=cluster
END
