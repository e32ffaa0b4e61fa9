#!/bin/sh
# Usage: COMMAND | sh save-output.sh FILE
#
# COMMAND prints what is left of the output of one peer's `shardkv serve --json`, oldest line first. This script adds to
# FILE what follows the last line that FILE already has. So you can repeat it, also after old lines were dropped.
set -eu
file=${1:?give the file to add to, such as gathered/logs/server-1-0.jsonl}
mkdir -p "$(dirname "$file")"
touch "$file"

# FILE is replaced only by a complete copy, so that a full disk or a power cut loses no saved line.
copy=$file.$$
trap 'rm -f "$copy"' EXIT
cp -p "$file" "$copy"

LC_ALL=C awk '
    # journald splits a line after 48 KiB, and container runtimes after 16 KiB. Join the pieces of such an event.
    piece != "" && /^[{]"/ { print piece; piece = "" }
    { $0 = piece $0; piece = "" }
    /^[{]/ && length($0) % 16384 == 0 { piece = $0; next }
    { print }
    END { if (piece != "") print piece }
' | awk '
    NF == 0 { next }  # only some sources have empty lines, so they must not count

    # An event is unique, because it has its time. Other lines, such as those of a traceback, can repeat. They are told
    # apart by their distance from the event before them.
    /^[{].*[}]$/ { event = $0; distance = 0 }
    { key = event SUBSEP (distance++) }

    is_saved { saved[key] = 1; print; next }
    event == "" { next }              # nothing tells whether a line before the first event was saved
    seen[key]++ { next }              # `kubectl logs` and its `--previous` can print the same run
    key in saved { count = 0; next }  # whatever came before this line is older
    { added[++count] = $0 }

    END {
        for (n = 1; n <= count; n++) print added[n]
        if (event == "") print "save-output.sh: got no event. Does the peer run with --json?" | "cat >&2"
    }
' is_saved=1 /dev/fd/3 is_saved=0 event= - 3<"$file" >"$copy"
sync "$copy"
mv "$copy" "$file"
