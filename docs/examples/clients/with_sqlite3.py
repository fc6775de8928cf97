"""python3 with_sqlite3.py app.db"""

import json
import sqlite3
import sys


def sign_up(db, name):
    payload = json.dumps(name)
    db.execute("INSERT INTO users (name) VALUES (?)", [name])
    db.execute("INSERT INTO alkstore_enqueue (queue, payload) VALUES ('mail', ?)", [payload])
    db.execute("INSERT INTO alkstore_append (stream, payload) VALUES ('users', ?)", [payload])


db = sqlite3.connect(sys.argv[1])
sign_up(db, "ada")
db.commit()
sign_up(db, "bob")
db.rollback()  # Leaves no user, no job and no event.
db.close()
