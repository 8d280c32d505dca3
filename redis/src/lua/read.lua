-- Only the time. The records come by the `MGET` that is sent behind it.
return reply
