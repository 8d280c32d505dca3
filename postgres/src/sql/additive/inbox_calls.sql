-- What an inbox on the user's pool sends together with a commit. Such a request can't be prepared, but the statements of
-- a function keep their plans. `inbox/functions.rs` fills in the checks.

-- Completes one claim as `settle` does, or fails. Unless `q` is empty, it also removes the claim's entry from that queue.
CREATE FUNCTION @@complete(
    record_key bytea,
    claim_token bytea,
    claim_fence bigint,
    claim_generation bigint,
    retention bigint,
    result_flags smallint,
    has_result boolean,
    result bytea,
    q text,
    entry_ordering bigint,
    entry_number bigint
) RETURNS boolean LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    commit_level text := @LEVEL;
    unused text := set_config('lock_timeout', '1s', true);
    clock bigint := @@now();
    entry_bytes bigint;
    noted_id bytea;
BEGIN
    UPDATE @@records t SET
        expires_at = clock + retention, look_at = least(t.look_at, clock + retention), until = clock,
        ended_fence = t.fence, attempts = t.failures + t.interruptions + 1, state = 4, flags = result_flags, ended_by = 2,
        token = NULL, ended_token = t.token, data = CASE WHEN has_result THEN result END
    WHERE t.key = record_key AND t.token = claim_token AND t.fence = claim_fence AND t.generation = claim_generation
        AND t.state = 0 AND (t.expires_at > clock OR t.until > clock);
    IF (@OPEN AND FOUND AND @IS_STILL_WRITABLE) IS NOT TRUE THEN
        RAISE invalid_text_representation USING MESSAGE = 'einmal: the claim is not held any more, and its transaction is rolled back';
    END IF;
    IF q <> '' THEN
        -- Shared: outcomes don't wait for each other, but nothing goes aside meanwhile.
        PERFORM @@queue_begin(), pg_advisory_xact_lock_shared(@@queue_key(q), (entry_ordering & 15)::integer);
        DELETE FROM @@queue_ready t WHERE t.queue = q AND t.shard = (entry_ordering & 15)::integer AND t.number = entry_number
            RETURNING octet_length(t.body), CASE WHEN t.noted THEN t.id END INTO entry_bytes, noted_id;
        IF FOUND THEN
            DELETE FROM @@queue_notes n WHERE n.id = noted_id;
            unused := @@queue_add(q, NULL, -1, -entry_bytes);
        ELSE
            unused := @@queue_remove(q, ARRAY[entry_ordering], ARRAY[entry_number]);
        END IF;
    END IF;
    RETURN set_config('synchronous_commit', commit_level, true) IS NOT NULL;
END
$$;

-- The last check of a transaction that has inserted `completed` outcomes. It counts them last, because a sequence is not
-- rolled back.
CREATE FUNCTION @@finish_writes(completed bigint) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    commit_level text := @PREPARE_COMMIT;
    keys bigint;
BEGIN
    FOR n IN 1 .. completed LOOP
        keys := nextval('@@made');
    END LOOP;
    RETURN true;
END
$$;

-- The first statement of a single write, for the transaction that a commit has chained. The first twelve parameters are
-- that statement's. It does nothing, and returns false, if the commit has taken more than `$13` microseconds.
CREATE FUNCTION @@begin_write(text, text, text, text, text, text, text, text, text, text, text, text, bigint)
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    own_lock_timeout text := current_setting('lock_timeout');
    unused text;
BEGIN
    IF clock_timestamp() > pg_catalog.now() + $13 * interval '1 microsecond' THEN
        RETURN false;
    END IF;
    -- The response to the commit waits for this call, so a locked table must not hold it up.
    unused := set_config('lock_timeout', '10', true);
    IF $6 = '' THEN
        @FIRST_STATEMENT INTO unused;
    ELSE
        @FIRST_IF_STALE INTO unused;
    END IF;
    RETURN true;
END
$$;
