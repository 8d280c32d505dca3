-- Returns only the time. The records come from the `MGET` that follows this script in the pipeline.
return reply
