CREATE TYPE status AS ENUM ('placed');
ALTER TABLE orders ADD COLUMN status status;
