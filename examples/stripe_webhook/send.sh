#!/bin/sh
# Sends the same event twice, signed as Stripe signs it.
set -eu
secret=${STRIPE_WEBHOOK_SECRET:?set it to the secret of the receiver}
payment='{"id": "pi_1", "customer": "ada", "amount": 100}'
event='{"id": "evt_1", "type": "payment_intent.succeeded", "data": {"object": '$payment'}}'
time=$(date +%s)
signature=$(printf %s "$time.$event" | openssl dgst -sha256 -hmac "$secret" | sed 's/.* //')
for _ in 1 2; do
    curl -sS --noproxy '*' -o /dev/null -w 'sent evt_1: %{http_code}\n' "http://${LISTEN:-127.0.0.1:8080}/stripe" \
        -H 'content-type: application/json' -H "stripe-signature: t=$time,v1=$signature" -d "$event"
done
