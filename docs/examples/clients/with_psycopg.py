"""python3 with_psycopg.py postgres://app@localhost/app"""

import json
import sys

import psycopg


def sign_up(db, name):
    payload = json.dumps(name)
    db.execute("INSERT INTO users (name) VALUES (%s)", [name])
    db.execute("SELECT alkstore.enqueue('mail', %s)", [payload])
    db.execute("SELECT alkstore.append('users', %s)", [payload])


db = psycopg.connect(sys.argv[1])
sign_up(db, "ada")
db.commit()
sign_up(db, "bob")
db.rollback()  # Leaves no user, no job and no event.
db.close()
