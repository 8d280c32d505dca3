-- This is `einmal::store::queue::amend` in SQL. With a reason it cancels the entry, and `span` is the retention.
-- Otherwise it reschedules the entry, and `span` is the delay. Like an outcome, it locks the record and then the shard.
CREATE FUNCTION @@queue_amend(record_key bytea, q text, entry bytea, hash bigint, span bigint, reason bytea, until_outcome bigint)
RETURNS boolean LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint;
    e @@queue_ready;
BEGIN
    PERFORM @@queue_begin();
    PERFORM FROM @@records t WHERE t.key = record_key AND t.state = 2 AND t.expires_at - t.first_at >= until_outcome
        AND (reason IS NULL OR t.interruptions = 0) FOR UPDATE;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    PERFORM pg_advisory_xact_lock_shared(@@queue_key(q), (hash & 15)::integer);
    -- The delayed entries come first, so that an entry that is just becoming ready is not missed. `OFFSET 0` keeps the
    -- planner from the primary keys, which seem as good on an empty table.
    DELETE FROM @@queue_delayed t WHERE t.ctid = (
        SELECT d.spot FROM (SELECT i.ctid AS spot, i.queue, i.id FROM @@queue_delayed i WHERE i.noted AND i.ordering = hash OFFSET 0) d
        WHERE d.queue = q AND d.id = entry LIMIT 1
    ) RETURNING t.* INTO e;
    IF FOUND THEN
        PERFORM @@queue_add(q, NULL, -1, -octet_length(e.body));
    ELSE
        SELECT * INTO e FROM (
            SELECT r.* FROM @@queue_ready r WHERE r.noted AND r.ordering = hash
            UNION ALL
            SELECT a.number, a.ordering, a.at, a.shard, a.noted, a.queue, a.id, a.body FROM @@queue_aside a
            WHERE a.noted AND a.queue = q AND a.ordering = hash
            OFFSET 0
        ) w WHERE w.queue = q AND w.id = entry;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        -- Without its flag, the entry leaves its note in place.
        UPDATE @@queue_ready r SET noted = false WHERE r.queue = q AND r.shard = e.shard AND r.number = e.number;
        UPDATE @@queue_aside a SET noted = false WHERE a.queue = q AND a.ordering = hash AND a.number = e.number;
        PERFORM @@queue_remove(q, ARRAY[hash], ARRAY[e.number]);
    END IF;
    clock := @@now();
    IF reason IS NULL THEN
        UPDATE @@records t SET until = clock + span WHERE t.key = record_key;
        PERFORM @@queue_attach(ARRAY[q], ARRAY[entry], ARRAY[hash], ARRAY[span], ARRAY[e.body], '{1}', '{}', '{}', '{}', '{}', '{t}', true);
    ELSE
        UPDATE @@records t SET state = 5, until = clock, attempts = t.failures, data = reason, expires_at = clock + span,
            look_at = least(t.look_at, clock + span)
        WHERE t.key = record_key;
        DELETE FROM @@queue_notes n WHERE n.id = entry;
    END IF;
    RETURN true;
END
$$;
