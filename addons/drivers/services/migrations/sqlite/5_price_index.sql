CREATE INDEX orders_by_cents ON orders (cents);
