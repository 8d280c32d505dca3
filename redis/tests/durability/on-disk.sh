#!/bin/sh
# Runs $SERVER with the image $FOLDER/image mounted at $FOLDER/disk. The mount is private to the server, which dies
# with its test, so the kernel frees the mount and the loop device however the test ends. The long commit interval
# keeps the journal from being written unless the server syncs.
exec setpriv --pdeathsig KILL unshare --mount --propagation private sh -c \
    'mount -o loop,noatime,commit=600 "$FOLDER/image" "$FOLDER/disk" && exec "$SERVER" "$@"' sh "$@"
