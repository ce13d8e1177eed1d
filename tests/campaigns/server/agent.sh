#!/bin/bash
# Runs in the guest. Each line from the second serial port is a script in Base64.
exec <>/dev/ttyS1 >&0 2>&0
stty raw -echo 115200
stty -F /dev/ttyS2 raw 115200
echo "@@READY" >/dev/console
while read -r line; do
    base64 -d <<<"$line" >/run/script
    # Through a pipe, so that no command sees a terminal and starts a pager.
    bash -e -o pipefail /run/script </dev/null 2>&1 | cat
    echo "@@END ${PIPESTATUS[0]}"
done
