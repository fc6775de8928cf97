CREATE TABLE new_orders (id INTEGER PRIMARY KEY AUTOINCREMENT, cents BIGINT);
-- Keep the id counter, or the ids of deleted rows could be used again.
INSERT INTO sqlite_sequence
    SELECT 'new_orders', seq FROM sqlite_sequence WHERE name = 'orders';
INSERT INTO new_orders (id, cents) SELECT id, cents FROM orders;
DROP TABLE orders;
ALTER TABLE new_orders RENAME TO orders;
-- The old table's indexes and triggers are gone, so create them again here.
