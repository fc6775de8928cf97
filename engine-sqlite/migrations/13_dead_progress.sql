-- A dead job keeps its progress. It only informs, so no row raises the version.
ALTER TABLE __alkstore_dead_jobs ADD COLUMN progress BLOB;

DROP TRIGGER __alkstore_job_died;
CREATE TRIGGER __alkstore_job_died AFTER INSERT ON __alkstore_dead_jobs BEGIN
    UPDATE __alkstore_dead_jobs SET progress = (SELECT progress FROM __alkstore_jobs WHERE id = new.id)
    WHERE id = (SELECT id FROM __alkstore_jobs WHERE id = new.id AND progress IS NOT NULL);
    DELETE FROM __alkstore_jobs WHERE id = new.id;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 13);
