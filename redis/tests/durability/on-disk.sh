#!/bin/sh
# Runs $SERVER with the image $FOLDER/image mounted at $FOLDER/disk. Only the server sees the mount, and it ends with its
# test: so the kernel frees the mount and the loop device, however that ends. The journal is not written unless asked for.
exec setpriv --pdeathsig KILL unshare --mount --propagation private sh -c \
    'mount -o loop,noatime,commit=600 "$FOLDER/image" "$FOLDER/disk" && exec "$SERVER" "$@"' sh "$@"
