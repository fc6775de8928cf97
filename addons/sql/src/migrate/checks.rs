//! The checks on a pending file's text, which all run before any file does.

use sqlx::migrate::Migration;

use super::Result;
use super::script::{Script, Statement, Syntax, Transactions, is, is_blank, is_comment};

const NO_TRANSACTION: &str = "-- no-transaction";

/// The letters of the comments with which other tools begin the part that undoes a migration: goose,
/// sql-migrate, dbmate, tern, MyBatis, Play and several for Node.js.
const DOWN_MARKERS: [&str; 9] = [
    "goosedown",
    "migratedown",
    "migratedownnotransaction",
    "migratedowntransactionfalse",
    "createabovedropbelow",
    "undo",
    "down",
    "downs",
    "downmigration",
];

/// Invisible characters and typographic quotes, which both databases take for letters of a name.
const DECEPTIVE: [char; 8] = [
    '\u{200b}', '\u{2060}', '\u{feff}', '\u{ad}', '‘', '’', '“', '”',
];

/// A statement's effect on the transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Begin,
    Commit,
    Rollback,
    /// It only changes the session, so it doesn't matter which transaction it is in.
    Setting,
    Work,
}

/// Both databases refuse a statement of about 1 GB, and checking a file takes several times its size in memory.
const MAX_BYTES: usize = 256 << 20;

pub(super) fn check(file: &Migration, syntax: Syntax, is_accepted: bool) -> Result<Script<'_>> {
    let mut script = Script {
        file,
        statements: Vec::new(),
        transactions: Transactions::Own,
        is_accepted,
    };
    if script.text().len() > MAX_BYTES {
        return Err(script
            .place(1)
            .refuse("it is larger than 256 MiB: split it"));
    }
    script.statements = syntax.statements(script.text());
    check_can_run(&script, syntax)?;
    if !is_accepted {
        check_tokens(&script, syntax)?;
    }
    // sqlx misses the line after a byte order mark.
    if file.no_tx || script.text().starts_with(NO_TRANSACTION) {
        check_own_transactions(&script, syntax)?;
    } else {
        match check_is_one_transaction(&script, syntax) {
            Ok(()) => script.transactions = Transactions::Ours,
            Err(_) if is_accepted => script.transactions = Transactions::Split,
            Err(error) => return Err(error),
        }
    }
    if script.transactions == Transactions::Ours {
        // Postgres applies the isolation level of a `BEGIN` even within a transaction.
        let has_level =
            |statement: &Statement<'_>| statement.words().any(|word| is(word, "ISOLATION"));
        script.statements.retain(|statement| match role(statement) {
            Role::Begin => has_level(statement),
            role => role != Role::Commit,
        });
    } else if matches!(
        syntax,
        Syntax::Postgres {
            has_pooler: true,
            ..
        }
    ) {
        // Our lock would end with the first transaction.
        return Err(script.place(None).refuse(
            "a file that manages its own transactions can't run behind a transaction pooler: migrate with a \
             store that connects directly",
        ));
    }
    Ok(script)
}

fn check_can_run(script: &Script<'_>, syntax: Syntax) -> Result<()> {
    let text = script.text();
    if let Some((before, _)) = text.split_once('\0') {
        let place = script.place(1 + before.matches('\n').count());
        return Err(place.refuse("it has a NUL character: save it as UTF-8"));
    }
    for statement in script
        .statements
        .iter()
        .filter(|_| syntax != Syntax::Sqlite)
    {
        let has_stream = || {
            let words = Vec::from_iter(statement.words());
            words.windows(2).any(|pair| {
                is(pair[0], "FROM") && is(pair[1], "STDIN")
                    || is(pair[0], "TO") && is(pair[1], "STDOUT")
            })
        };
        let reason = if statement.is("\\") {
            "only psql can run a command that starts with a backslash: remove it"
        } else if statement.is("COPY") && has_stream() {
            "only psql can supply or print the data of a `COPY`: use `INSERT`, as `pg_dump --inserts` does"
        } else {
            continue;
        };
        return Err(script.place(statement.line).refuse(reason));
    }
    // Only an open quote or comment can swallow this semicolon.
    match syntax.tokens(&format!("{text}\n;")).last() {
        Some((line, token))
            if token != ";" && !(syntax == Syntax::Sqlite && script.is_accepted) =>
        {
            Err(script
                .place(line)
                .refuse("this quote or comment never ends"))
        }
        _ => Ok(()),
    }
}

fn check_tokens(script: &Script<'_>, syntax: Syntax) -> Result<()> {
    let last_line = script.statements.last().map_or(0, |last| last.line);
    let is_deceptive = |c: &char| !c.is_ascii() && c.is_whitespace() || DECEPTIVE.contains(c);
    let (mut is_between_statements, mut last_end) = (true, 0);
    for (line, token) in syntax.tokens(script.text()) {
        let place = script.place(line);
        is_between_statements = token == ";" || is_between_statements && is_blank(token);
        if token == ";" {
            last_end = line;
        }
        if is_comment(token) {
            let letters =
                String::from_iter(token.chars().filter(|c| c.is_alphabetic())).to_lowercase();
            // `-- 0 = down`, or `-- down` after a statement, explains a value.
            let explains = letters == "down"
                && (line == last_end
                    || token.matches('=').count() == 1 && token.contains(char::is_numeric));
            let is_rollback = letters == "rollback" && last_end > 0 && heads_an_undo(script, line);
            if is_rollback
                || line < last_line
                    && !explains
                    && is_between_statements
                    && DOWN_MARKERS.contains(&&*letters)
            {
                return Err(place.object(
                    "the statements below this comment would undo the migration: move them to a `.down.sql` file",
                ));
            }
            if token.starts_with("--") && token.trim_end().contains('\r') {
                return Err(place.object(
                    "SQLite doesn't end a comment at a CR: save the file with LF line ends",
                ));
            }
        } else if !token.starts_with(['\'', '"', '`', '[', '$'])
            && let Some(c) = token.chars().find(is_deceptive)
        {
            return Err(place.object(format_args!(
                "the character U+{:04X} would become part of a name: replace it with a plain space or quote",
                u32::from(c)
            )));
        }
    }
    Ok(())
}

/// Tells a comment above statements that undo something from one above such statements in comments.
fn heads_an_undo(script: &Script<'_>, line: usize) -> bool {
    let next = script.statements.iter().find(|next| next.line > line);
    next.is_some_and(|next| {
        let mut comments = script.text().lines().take(next.line - 1).skip(line - 1);
        next.is("DROP|ALTER|DELETE|TRUNCATE|UPDATE|BEGIN")
            && !comments.any(|text| text.contains(';'))
    })
}

/// Fails unless all of the file's work is in one transaction, so that ours can take its place.
fn check_is_one_transaction(script: &Script<'_>, syntax: Syntax) -> Result<()> {
    let (mut has_worked, mut commit) = (false, None);
    let (mut is_outside, may_join) = (false, syntax == Syntax::Sqlite && !script.is_accepted);
    for statement in &script.statements {
        let place = script.place(statement.line);
        let role = role(statement);
        is_outside = role == Role::Commit || is_outside && role == Role::Setting;
        match (role, commit) {
            // With sqlx, a file has to leave its transaction for this pragma. With us, it needn't.
            (Role::Setting, Some(_))
                if may_join && is_outside && statement.is("PRAGMA main? .? foreign_keys") =>
            {
                commit = None;
            }
            (Role::Rollback, _) => {
                return Err(place.object(
                    "after this `ROLLBACK`, the file would be recorded without its work: remove it",
                ));
            }
            (Role::Commit, None) if has_worked => commit = Some(place),
            (Role::Work, Some(commit)) => {
                return Err(commit.object(format_args!(
                    "a failure after this `COMMIT` would make the statements before it run again: split the file, \
                     or make it safe to repeat and start it with `{NO_TRANSACTION}`"
                )));
            }
            (Role::Work, _) if needs_no_transaction(statement) => {
                return Err(place.object(format_args!(
                    "this can't run in a transaction: put it in a file whose first line is `{NO_TRANSACTION}`"
                )));
            }
            (role, _) => has_worked |= role == Role::Work,
        }
    }
    Ok(())
}

fn check_own_transactions(script: &Script<'_>, syntax: Syntax) -> Result<()> {
    let mut begin = None;
    for statement in &script.statements {
        let place = script.place(statement.line);
        match role(statement) {
            Role::Begin => begin = Some(place),
            Role::Commit | Role::Rollback => begin = None,
            // Postgres runs the statements of one message in a transaction.
            _ if syntax != Syntax::Sqlite
                && script.statements.len() > 1
                && needs_no_transaction(statement) =>
            {
                return Err(place.refuse("this statement must be alone in its file"));
            }
            _ => {}
        }
    }
    match begin.filter(|_| !script.is_accepted) {
        Some(begin) => Err(begin.object("this transaction never ends: add its `COMMIT`")),
        None => Ok(()),
    }
}

/// Procedures and `DO` blocks count as work, because Postgres doesn't let them end their caller's transaction.
fn role(statement: &Statement<'_>) -> Role {
    let first = statement.words().next().unwrap_or_default();
    match &*first.to_ascii_uppercase() {
        "BEGIN" | "START" => Role::Begin,
        "COMMIT" | "END" if !statement.is("COMMIT PREPARED") => Role::Commit,
        "ROLLBACK" | "ABORT" if !statement.is("ROLLBACK WORK? TRANSACTION? TO") => Role::Rollback,
        // `PREPARE transaction AS …` is an ordinary prepared statement.
        "PREPARE"
            if statement.is("PREPARE TRANSACTION") && !statement.is("PREPARE TRANSACTION AS|(") =>
        {
            Role::Rollback
        }
        "PRAGMA" | "SET" | "RESET" => Role::Setting,
        _ => Role::Work,
    }
}

fn needs_no_transaction(statement: &Statement<'_>) -> bool {
    statement.is("VACUUM") || statement.is("CREATE|DROP|REINDEX UNIQUE? INDEX|TABLE CONCURRENTLY")
}
