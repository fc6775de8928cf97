-- no-transaction
CREATE INDEX CONCURRENTLY IF NOT EXISTS orders_by_cents ON orders (cents);
