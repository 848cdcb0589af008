-- Straum's outbox: records that a transaction produces, and that brokers relay to their topics.
-- Run this script in one transaction. It needs no extension and no superuser.

-- The rows that wait to be published. Only `produce_bytes` inserts them.
CREATE TABLE straum.records (
    -- With a cache, a later call could get a lower id than an earlier call.
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    transaction_id xid8 NOT NULL DEFAULT pg_current_xact_id(),
    produced_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    size_bytes bigint NOT NULL,
    topic text NOT NULL,
    key bytea,
    value bytea,
    headers jsonb,
    partition integer,
    create_time timestamptz NOT NULL
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    -- Truncating the table would block the application's transactions.
    vacuum_truncate = false, toast.vacuum_truncate = false
);
CREATE INDEX ON straum.records (transaction_id);

-- The rows that a broker has rejected. They stay until `retry_failures` queues them again.
CREATE TABLE straum.failures (
    id bigint NOT NULL,
    failed_at timestamptz NOT NULL,
    reason text NOT NULL,
    topic text NOT NULL,
    key bytea,
    value bytea,
    headers jsonb,
    partition integer,
    create_time timestamptz NOT NULL,
    PRIMARY KEY (failed_at, id) -- Ids repeat if a move of the database resets their sequence.
);
-- An attempt to compress a huge row would hold up the relay for seconds.
ALTER TABLE straum.failures ALTER key SET STORAGE EXTERNAL, ALTER value SET STORAGE EXTERNAL,
    ALTER headers SET STORAGE EXTERNAL;

-- The progress of the relay. The first broker inserts the only row, so that a database which was
-- created from a dump of the schema alone works too.
CREATE TABLE straum.relay (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    outbox_id uuid NOT NULL DEFAULT gen_random_uuid(),
    -- The journal of the only cluster that may take rows.
    journal_id text NOT NULL,
    -- The version that the outbox's register had in that journal when a claim was last settled.
    published_version bigint NOT NULL DEFAULT 0,
    -- The claim: the rows that are being published. Both are null if there is no claim.
    claim_id uuid,
    claimed_ids bigint[],
    -- The broker that has last taken the claim, and when. They are a hint for the other brokers.
    broker_id integer,
    claimed_at timestamptz,
    -- Every row below `scan_id` that is visible in `scan_snapshot` has been claimed. Transaction ids
    -- mean nothing on another server, so this counts only on the server that started at that time.
    scan_id bigint,
    scan_snapshot pg_snapshot,
    server_started_at timestamptz
);

CREATE FUNCTION straum.schema_version() RETURNS integer LANGUAGE sql IMMUTABLE AS 'SELECT 1';

-- The application's functions.

-- Adds a record to the current transaction, and returns the id of its row. A null value is a
-- tombstone. Without a partition, the key selects one as in Java's producer.
CREATE FUNCTION straum.produce_bytes(
    topic text, key bytea DEFAULT NULL, value bytea DEFAULT NULL, headers jsonb DEFAULT NULL,
    partition integer DEFAULT NULL, create_time timestamptz DEFAULT NULL
) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- No topic accepts this size, and the relay must be able to move any row to `failures` quickly.
    max_bytes CONSTANT bigint = 128 * 1024 * 1024;
    row_bytes bigint = length(topic)::bigint + coalesce(length(key), 0) + coalesce(length(value), 0)
        + coalesce(length(convert_to(headers::text, 'UTF8')), 0);
    problem text;
    row_id bigint;
BEGIN
    IF topic IS NULL OR topic COLLATE "C" !~ '^[A-Za-z0-9._-]+$' OR length(topic) > 249
        OR topic IN ('.', '..', '__cluster_metadata')
    THEN
        problem = 'invalid topic name ' || quote_nullable(left(topic, 300))
            || '; a name has 1 to 249 ASCII letters, digits, periods, underscores or hyphens';
    ELSIF jsonb_typeof(headers) <> 'object'
        OR headers @? 'strict $.* ? (@.type() != "string" && @.type() != "null")'
    THEN
        problem = 'headers must be a JSON object whose values are strings or null';
    ELSIF partition < 0 THEN
        problem = 'partition must not be negative';
    ELSIF create_time < 'epoch' OR NOT isfinite(create_time) THEN
        problem = 'create_time must be finite, and not before 1970';
    ELSIF row_bytes > max_bytes THEN
        problem = 'the record has ' || row_bytes || ' bytes, which is more than any topic accepts';
    END IF;
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = problem;
    END IF;

    INSERT INTO straum.records (size_bytes, topic, key, value, headers, partition, create_time)
    VALUES (row_bytes, topic, key, value, headers, partition, coalesce(create_time, clock_timestamp()))
    RETURNING id INTO row_id;
    RETURN row_id;
END
$$;

-- Like `produce_bytes`, for a key and a value that are text. They are published as UTF-8.
CREATE FUNCTION straum.produce(
    topic text, key text DEFAULT NULL, value text DEFAULT NULL, headers jsonb DEFAULT NULL,
    partition integer DEFAULT NULL, create_time timestamptz DEFAULT NULL
) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN straum.produce_bytes(
        topic, convert_to(key, 'UTF8'), convert_to(value, 'UTF8'), headers, partition, create_time
    );
END
$$;

-- The operator's functions.

-- Queues the failed rows of a topic again, or those of all topics, and returns their number. They
-- keep their order, but follow all records that were produced meanwhile.
CREATE FUNCTION straum.retry_failures(topic text DEFAULT NULL) RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    failure straum.failures;
    retried bigint = 0;
BEGIN
    FOR failure IN
        WITH deleted AS (
            DELETE FROM straum.failures f
            WHERE retry_failures.topic IS NULL OR f.topic = retry_failures.topic RETURNING f.*
        ) SELECT * FROM deleted ORDER BY failed_at, id
    LOOP
        PERFORM straum.produce_bytes(
            failure.topic, failure.key, failure.value, failure.headers, failure.partition,
            failure.create_time
        );
        retried = retried + 1;
    END LOOP;
    RETURN retried;
END
$$;

-- The functions of brokers and of `straum outbox`. Those that read `records` forbid sequential and
-- bitmap scans: the table is usually empty, so its statistics say nothing about a backlog.

-- Makes the current transaction wait for the synchronous standby, and report if that wait is canceled.
CREATE FUNCTION straum.require_replication() RETURNS void LANGUAGE sql AS $$
    SELECT set_config('synchronous_commit', 'on', true),
        set_config('client_min_messages', 'warning', true)
$$;

-- Returns an id below which every row has been claimed. While an old snapshot holds back vacuum,
-- the start of the table consists of dead rows, which a scan from this id skips. Below `scan_id`,
-- only a transaction that has ended since `scan_snapshot` can have a visible row. If such
-- transactions have many rows, this gives up and returns 0, which is always correct.
CREATE FUNCTION straum.scan_start(state straum.relay) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    max_new_rows CONSTANT integer = 200000;
BEGIN
    IF state.server_started_at IS DISTINCT FROM pg_postmaster_start_time() THEN
        RETURN 0;
    END IF;
    RETURN (
        SELECT CASE WHEN count(*) < max_new_rows THEN least(state.scan_id, min(id)) ELSE 0 END
        FROM (
            SELECT id FROM straum.records WHERE transaction_id >= pg_snapshot_xmax(state.scan_snapshot)
            UNION ALL
            SELECT id FROM straum.records WHERE transaction_id = ANY (ARRAY(
                SELECT xid FROM pg_snapshot_xip(state.scan_snapshot) xid
                WHERE pg_visible_in_snapshot(xid, pg_current_snapshot())
            ))
            LIMIT max_new_rows
        ) new_rows
    );
END
$$;

-- Binds the outbox to a journal unless it is bound already, and returns the binding. While a dump is
-- being restored, this fails for lack of a primary key, which a table gets only after its rows.
CREATE FUNCTION straum.attach(own_journal_id text)
RETURNS TABLE (outbox_id text, journal_id text, published_version bigint)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT 'straum.records_pkey'::text::regclass;
    INSERT INTO straum.relay (journal_id) SELECT own_journal_id
    WHERE NOT EXISTS (SELECT FROM straum.relay) ON CONFLICT (is_only_row) DO NOTHING;
    SELECT outbox_id::text, journal_id, published_version FROM straum.relay;
$$;

-- Binds the outbox to another journal. The claim remains, so a journal that has published it does
-- not publish it again.
CREATE FUNCTION straum.adopt(new_journal_id text) RETURNS void
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT straum.require_replication();
    INSERT INTO straum.relay (journal_id) VALUES (new_journal_id)
    ON CONFLICT (is_only_row) DO UPDATE SET journal_id = new_journal_id, published_version = 0;
$$;

-- Settles the claim if the caller's journal has published it, and then returns the claim to publish
-- next. `published_id`, `rejected_ids` and `reasons` are from the outbox's register, which the caller
-- has read with `register_version`. The outcome is one of:
--
--   claimed   `next_claim_id` is the claim. It counts only once this transaction has committed.
--   empty     No row is waiting.
--   standby   Another broker relays.
--   detached  The caller must call `attach`, and read its register again.
CREATE FUNCTION straum.claim(
    own_outbox_id uuid, own_journal_id text, own_broker_id integer,
    register_version bigint, published_id uuid, rejected_ids bigint[], reasons text[],
    max_rows integer, max_bytes bigint, takeover_after interval,
    OUT outcome text, OUT next_claim_id uuid
) LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    state straum.relay;
    has_work boolean;
    is_held_by_other boolean;
    is_holder_silent boolean;
    can_settle boolean;
    first_unclaimed_id bigint;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the server is a standby or read-only';
    END IF;

    -- Without work for this broker, the transaction takes no lock and writes nothing.
    SELECT * INTO state FROM straum.relay;
    has_work = state.claim_id IS NOT NULL OR EXISTS (
        SELECT FROM straum.records WHERE id >= (SELECT straum.scan_start(state))
    );
    is_held_by_other = coalesce(state.broker_id <> own_broker_id, false);
    is_holder_silent = clock_timestamp() - state.claimed_at NOT BETWEEN '0' AND takeover_after;
    can_settle = coalesce(state.claim_id = published_id, false);
    IF is_held_by_other AND NOT can_settle AND NOT (has_work AND is_holder_silent) THEN
        outcome = 'standby';
        RETURN;
    END IF;
    IF has_work THEN
        -- The statements after this one see what the previous holder of the lock has committed.
        SELECT * INTO state FROM straum.relay FOR UPDATE;
    END IF;
    IF (
        state.outbox_id = own_outbox_id AND state.journal_id = own_journal_id
        AND state.published_version <= register_version
    ) IS NOT TRUE THEN
        outcome = 'detached';
        RETURN;
    END IF;
    IF NOT has_work THEN
        outcome = 'empty';
        RETURN;
    END IF;

    IF state.claim_id = published_id THEN
        FOR item IN 1..cardinality(rejected_ids) LOOP
            INSERT INTO straum.failures
            SELECT id, now(), reasons[item], topic, key, value, headers, partition, create_time
            FROM straum.records WHERE id = rejected_ids[item];
        END LOOP;
        DELETE FROM straum.records WHERE id = ANY (state.claimed_ids);
        state.claim_id = NULL;
        state.published_version = register_version;
    END IF;

    IF state.claim_id IS NULL THEN
        IF state.server_started_at IS DISTINCT FROM pg_postmaster_start_time() THEN
            state.scan_id = 0; -- Another server's value may be far above this server's ids.
        END IF;
        -- One statement, so that the rows, the start of the scan and the snapshot agree. A row above
        -- `max_bytes` is a claim of its own.
        SELECT array_agg(id ORDER BY id) FILTER (WHERE fits), min(id) FILTER (WHERE NOT fits),
            pg_current_snapshot()
        INTO state.claimed_ids, first_unclaimed_id, state.scan_snapshot
        FROM (
            SELECT id, row_number() OVER earlier = 1 OR (
                row_number() OVER earlier <= max_rows AND sum(size_bytes) OVER earlier <= max_bytes
            ) AS fits
            FROM (
                SELECT id, size_bytes FROM straum.records WHERE id >= (SELECT straum.scan_start(state))
                ORDER BY id LIMIT max_rows + 1
            ) lowest
            WINDOW earlier AS (ORDER BY id ROWS UNBOUNDED PRECEDING)
        ) candidates;
        state.scan_id = coalesce(
            first_unclaimed_id,
            greatest(state.scan_id, state.claimed_ids[cardinality(state.claimed_ids)] + 1)
        );
        state.server_started_at = pg_postmaster_start_time();
        state.claim_id = CASE WHEN state.claimed_ids IS NOT NULL THEN gen_random_uuid() END;
    END IF;

    -- The row is updated even if the claim is kept. The commit then proves that the standby has the
    -- claim, which an earlier commit may have made visible without replicating it.
    PERFORM straum.require_replication();
    UPDATE straum.relay SET published_version = state.published_version,
        claim_id = state.claim_id, claimed_ids = state.claimed_ids,
        broker_id = own_broker_id, claimed_at = clock_timestamp(),
        scan_id = state.scan_id, scan_snapshot = state.scan_snapshot,
        server_started_at = state.server_started_at;
    next_claim_id = state.claim_id;
    outcome = CASE WHEN next_claim_id IS NULL THEN 'empty' ELSE 'claimed' END;
END
$$;

-- Returns the rows of a claim in order, or nothing if this server does not have that claim. If an
-- operator has deleted all of those rows, it returns one row of nulls. A row above `max_bytes` has
-- no key, value or headers. Headers are a list in which names and values alternate.
CREATE FUNCTION straum.read_claim(wanted_id uuid, max_bytes bigint) RETURNS TABLE (
    id bigint, size_bytes bigint, topic text, partition_index integer, create_time timestamptz,
    key bytea, value bytea, headers text[]
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ids bigint[];
BEGIN
    SELECT claimed_ids INTO ids FROM straum.relay WHERE claim_id = wanted_id;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    RETURN QUERY
    SELECT r.id, r.size_bytes, r.topic, r.partition, r.create_time,
        CASE WHEN r.size_bytes <= max_bytes THEN r.key END,
        CASE WHEN r.size_bytes <= max_bytes THEN r.value END,
        CASE WHEN r.size_bytes <= max_bytes AND r.headers IS NOT NULL THEN ARRAY(
            SELECT unnest(ARRAY[header.key, header.value]) FROM jsonb_each_text(r.headers) header
        ) END
    FROM straum.records r WHERE r.id = ANY (ids) ORDER BY r.id;
    IF NOT FOUND THEN
        RETURN NEXT;
    END IF;
END
$$;

-- Returns the backlog, and the broker that has last relayed. The ages are in seconds. Beyond
-- the rows that it counts, the backlog is estimated from the ids.
CREATE FUNCTION straum.status(
    OUT backlog_rows bigint, OUT oldest_row_age float8, OUT broker_id integer, OUT claim_age float8
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    max_counted_rows CONSTANT integer = 100000;
    state straum.relay;
    first_id bigint;
    last_counted_id bigint;
BEGIN
    SELECT * INTO state FROM straum.relay;
    first_id = least(straum.scan_start(state), state.claimed_ids[1]);
    SELECT count(*), max(id), date_part('epoch', clock_timestamp() - min(produced_at))
    INTO backlog_rows, last_counted_id, oldest_row_age
    FROM (
        SELECT id, produced_at FROM straum.records WHERE id >= first_id ORDER BY id LIMIT max_counted_rows
    ) counted;
    IF backlog_rows = max_counted_rows THEN
        backlog_rows = backlog_rows + (SELECT max(id) FROM straum.records) - last_counted_id;
    END IF;
    broker_id = state.broker_id;
    claim_age = date_part('epoch', clock_timestamp() - state.claimed_at);
END
$$;

-- Returns the largest groups of failed rows, each with the number of all failed rows.
CREATE FUNCTION straum.summarize_failures(max_groups integer)
RETURNS TABLE (topic text, reason text, group_rows bigint, failed_rows bigint)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT topic, reason, count(*), (sum(count(*)) OVER ())::bigint FROM straum.failures
    GROUP BY topic, reason ORDER BY count(*) DESC, topic, reason LIMIT max_groups
$$;

REVOKE ALL ON FUNCTION
    straum.schema_version, straum.produce_bytes, straum.produce, straum.retry_failures,
    straum.require_replication, straum.scan_start, straum.attach, straum.adopt, straum.claim,
    straum.read_claim, straum.status, straum.summarize_failures
FROM PUBLIC;
