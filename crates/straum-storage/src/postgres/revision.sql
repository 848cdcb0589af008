-- Completes `schema.sql`, and revises a schema that 0.2.0 has created. It changes no stored format,
-- so brokers of 0.2.0 keep working. The broker substitutes the configured name for `straum`.

-- Setting a sequence writes WAL, but takes no row lock and no space, and logical decoding skips it.
CREATE SEQUENCE straum.barrier_sequence;
-- Every role that could call the earlier barrier can call this one. The value is never read.
GRANT UPDATE ON straum.barrier_sequence TO PUBLIC;

-- Makes the calling statement wait for the synchronous standby (rule 4), and report if that wait
-- is canceled (rule 3). A SET clause would end before the commit. It fails on a primary that was made
-- read-only for a switchover, which would otherwise still serve its open connections (rule 7).
CREATE OR REPLACE FUNCTION straum.barrier() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('synchronous_commit', 'on', true),
        set_config('client_min_messages', 'warning', true),
        setval('straum.barrier_sequence', 1);
    RETURN true;
END
$$;

-- Autovacuum would lock out all statements while it truncates a table.
ALTER TABLE straum.journal SET (toast.vacuum_truncate = false);
ALTER TABLE straum.object_parts SET (toast.vacuum_truncate = false);

-- Disk space that is released when the database is full. It consists of pages without live rows, so
-- it is in neither the WAL nor a backup.
CREATE UNLOGGED TABLE straum.reserve (filler varchar(450))
WITH (fillfactor = 10, autovacuum_enabled = false, vacuum_truncate = false);

-- Grows a table like the reserve. With its fill factor, each row takes a page.
CREATE FUNCTION straum.fill_table(target regclass, bytes bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format(
        'INSERT INTO %s SELECT repeat(''x'', 450) FROM generate_series(1, %s)', target, bytes / 8192
    );
END
$$;

-- Returns whether this much space is free. PostgreSQL does not report that, so this has to try.
--
-- The probe is dropped, and not rolled back. A rollback removes the files of an unlogged table before
-- its WAL record is durable. After a crash at that moment, PostgreSQL's first start fails.
CREATE FUNCTION straum.has_space(bytes bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    fits boolean = true;
BEGIN
    SET LOCAL synchronous_commit = off;
    LOCK straum.reserve IN SHARE UPDATE EXCLUSIVE MODE; -- Excludes other brokers, but no backup.
    BEGIN
        CREATE UNLOGGED TABLE straum.space_probe (LIKE straum.reserve) WITH (fillfactor = 10);
        BEGIN
            PERFORM straum.fill_table('straum.space_probe'::text::regclass, bytes);
        EXCEPTION WHEN disk_full THEN
            fits = false;
        END;
        TRUNCATE straum.space_probe; -- Frees the space now; DROP would wait for the commit.
        DROP TABLE straum.space_probe;
        RETURN fits;
    EXCEPTION WHEN disk_full THEN
        RETURN false;
    END;
END
$$;

-- Gives the reserve this size, unless a backup has locked it.
CREATE FUNCTION straum.resize_reserve(bytes bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    SET LOCAL synchronous_commit = off;
    SET LOCAL lock_timeout = '1s';
    TRUNCATE straum.reserve;
    PERFORM straum.fill_table('straum.reserve', bytes);
    DELETE FROM straum.reserve;
EXCEPTION WHEN lock_not_available THEN
    NULL;
END
$$;

-- Restores the reserve if `spare_bytes` remain free beside it. Returns false if they would not.
CREATE FUNCTION straum.restore_reserve(bytes bigint, spare_bytes bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    LOCK straum.reserve IN SHARE UPDATE EXCLUSIVE MODE;
    IF pg_relation_size('straum.reserve') < bytes THEN
        IF NOT straum.has_space(bytes + spare_bytes) THEN
            RETURN false;
        END IF;
        PERFORM straum.resize_reserve(bytes);
    END IF;
    RETURN true;
END
$$;

-- Runs a statement that writes rows again, so that they move to the first free pages of a table.
-- Returns false, and undoes the statement, if the table had no such pages and has grown instead.
CREATE FUNCTION straum.move_rows(target regclass, statement text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    old_bytes bigint = pg_relation_size(target);
BEGIN
    EXECUTE statement;
    IF pg_relation_size(target) > old_bytes THEN
        RAISE disk_full;
    END IF;
    RETURN true;
EXCEPTION WHEN disk_full THEN
    RETURN false;
END
$$;

SELECT straum.barrier();
