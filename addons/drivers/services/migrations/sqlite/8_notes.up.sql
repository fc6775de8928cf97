CREATE TABLE notes (note TEXT);
UPDATE orders SET status = 'shipped';
