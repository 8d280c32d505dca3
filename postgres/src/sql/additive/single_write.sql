-- The offsets whose handlers each worker may have started without a claim. The table is unlogged, because a marker
-- need only survive a crash of its worker.
CREATE UNLOGGED TABLE @@markers (
    first_offset bigint NOT NULL,
    last_offset bigint NOT NULL,
    sequence bigint NOT NULL,
    written_at bigint NOT NULL,
    partition integer NOT NULL,
    scope bytea NOT NULL,
    source bytea NOT NULL,
    worker bytea NOT NULL,
    PRIMARY KEY (scope, source, partition, worker)
) WITH (fillfactor = 10, @VACUUM = 1000);

-- The table gets the owner and the privileges of `records`, so no role needs a new grant.
DECLARE
    command text;
BEGIN
    FOR command IN
        SELECT format('ALTER TABLE @@markers OWNER TO %s', c.relowner::regrole)
        FROM pg_class c WHERE c.oid = '@@records'::regclass
        UNION ALL
        SELECT format('GRANT %s ON @@markers TO %s', a.privilege_type,
            CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
        FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = '@@records'::regclass
    LOOP
        EXECUTE command;
    END LOOP;
END;

-- Returns, for each key, whether its claim would wait for a handler's transaction, or follows such a key in its group.
-- Only an insert can detect an uncommitted row, so each absent key is inserted and rolled back.
CREATE FUNCTION @@blocked_keys(keys bytea[], group_numbers bigint[]) RETURNS SETOF boolean
LANGUAGE plpgsql VOLATILE @PLANS SET lock_timeout = '1ms' AS $$
DECLARE
    stopped bigint[] := '{}';
    has_lease_ended boolean;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);
    FOR n IN 1 .. cardinality(keys) LOOP
        IF group_numbers[n] = ANY (stopped) THEN
            RETURN NEXT true;
            CONTINUE;
        END IF;
        BEGIN
            SELECT t.state <= 1 AND t.until <= @@now() INTO has_lease_ended FROM @@records t WHERE t.key = keys[n];
            IF NOT FOUND THEN
                INSERT INTO @@records VALUES (0, 0, 0, 0, 0, 0, NULL, 0, 0, 0, 0, 2, 0, NULL, keys[n]) ON CONFLICT DO NOTHING;
            ELSIF has_lease_ended THEN
                PERFORM FROM @@records t WHERE t.key = keys[n] FOR UPDATE NOWAIT;
            END IF;
            RAISE SQLSTATE 'EINML';
        EXCEPTION
            WHEN SQLSTATE 'EINML' THEN
                RETURN NEXT false;
            WHEN lock_not_available THEN
                stopped := stopped || group_numbers[n];
                RETURN NEXT true;
        END;
    END LOOP;
END
$$;
