//! Comparing a folder with the history, to find the files that are pending.

use std::collections::{HashMap, HashSet, VecDeque};

use sqlx::migrate::{Migrate, MigrateError, Migration, Migrator};
use sqlx::{AssertSqlSafe, SqlSafeStr as _};

use super::Result;
use super::checks::check;
use super::error::Place;
use super::script::{MARK, Script, Syntax};

/// The caller's files for one database.
#[derive(Clone, Copy)]
pub(super) struct Folder<'m> {
    pub(super) migrator: &'m Migrator,
    /// The versions to apply despite the checks.
    pub(super) accepted: &'m [i64],
}

/// The checksums of the applied files, by version.
#[derive(Default)]
pub(super) struct History(HashMap<i64, Vec<u8>>);

/// The files that are left to apply.
pub(super) struct Plan<'m> {
    folder: Folder<'m>,
    scripts: VecDeque<Script<'m>>,
    /// The number of rows that the history has, unless another instance has applied files.
    recorded: usize,
}

impl History {
    pub(super) async fn read(connection: &mut (dyn Migrate + Send), table: &str) -> Result<Self> {
        if let Some(version) = connection.dirty_version(table).await? {
            return Err(MigrateError::Dirty(version));
        }
        let rows = connection.list_applied_migrations(table).await?.into_iter();
        Ok(Self(
            rows.map(|row| (row.version, row.checksum.into())).collect(),
        ))
    }
}

impl<'m> Folder<'m> {
    // sqlx has no getters for these two, so we read its hidden fields.
    pub(super) fn table(self) -> &'m str {
        &self.migrator.table_name
    }

    pub(super) fn schemas(self) -> impl Iterator<Item = &'m str> {
        self.migrator.create_schemas.iter().map(AsRef::as_ref)
    }

    pub(super) async fn create_schemas(self, connection: &mut (dyn Migrate + Send)) -> Result<()> {
        for schema in Vec::from_iter(self.schemas()) {
            connection.create_schema_if_not_exists(schema).await?;
        }
        Ok(())
    }

    /// Returns the files that haven't been applied. Fails if one was edited or renumbered.
    pub(super) fn pending(self, history: &History) -> Result<Vec<&'m Migration>> {
        let files = (self.migrator.iter()).filter(|file| !file.migration_type.is_down_migration());
        let (mut versions, mut pending) = (HashSet::new(), Vec::new());
        for file in files {
            if !versions.insert(file.version) {
                return Err(Place { file, line: None }.refuse("two files have this number"));
            }
            match history.0.get(&file.version) {
                None => pending.push(file),
                Some(applied) if checksums(file).any(|own| own == *applied) => {}
                Some(_) => return Err(MigrateError::VersionMismatch(file.version)),
            }
        }
        let unknown = (history.0.iter()).filter(|(version, _)| !versions.contains(version));
        let unknown: HashMap<_, _> = unknown.map(|(version, sum)| (sum, version)).collect();
        let is_judged =
            |file: &&&Migration| !unknown.is_empty() && !self.accepted.contains(&file.version);
        for file in pending.iter().filter(is_judged) {
            if let Some(former) = checksums(file).find_map(|own| unknown.get(&own)) {
                return Err(Place { file, line: None }.object(format_args!(
                    "it was already applied as version {former}, and would run again: give it that number again"
                )));
            }
        }
        Ok(pending)
    }
}

impl<'m> Plan<'m> {
    /// Checks every pending file. That can take seconds, so hold no lock.
    pub(super) fn new(folder: Folder<'m>, history: &History, syntax: Syntax) -> Result<Self> {
        let pending = folder.pending(history)?.into_iter();
        let checked =
            |file: &'m Migration| check(file, syntax, folder.accepted.contains(&file.version));
        Ok(Self {
            folder,
            scripts: pending.map(checked).collect::<Result<_>>()?,
            recorded: history.0.len(),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.scripts.is_empty()
    }

    /// Returns the files, for a caller that has held the lock since it read the history.
    pub(super) fn into_scripts(self) -> VecDeque<Script<'m>> {
        self.scripts
    }

    /// Takes the next file that no other instance has applied. The caller must hold the lock, and have
    /// counted the history's `rows`. Reading them all for each file would take quadratic time.
    pub(super) async fn next(
        &mut self,
        connection: &mut (dyn Migrate + Send),
        table: &str,
        rows: i64,
    ) -> Result<Option<Script<'m>>> {
        if usize::try_from(rows) != Ok(self.recorded) {
            let history = History::read(connection, table).await?;
            self.folder.pending(&history)?;
            (self.scripts).retain(|script| !history.0.contains_key(&script.file.version));
            self.recorded = history.0.len();
        }
        self.recorded += 1;
        Ok(self.scripts.pop_front())
    }
}

/// Returns the file's checksum, and then those that it would have if Git or an editor had saved it differently.
fn checksums(file: &Migration) -> impl Iterator<Item = Vec<u8>> {
    let text = file.sql.as_str().trim_start_matches(MARK);
    let line_ends = (0..3).map(move |form| match form {
        0 => text.replace("\r\n", "\n"),
        1 => text.replace("\r\n", "\n").replace('\n', "\r\n"),
        _ => text.to_owned(),
    });
    let forms = line_ends.flat_map(|text| {
        let bare = text.trim_end_matches(['\r', '\n']);
        let ends = [&text[bare.len()..], "", "\n", "\r\n"].map(str::to_owned);
        let bare = bare.to_owned();
        let parts = ["", MARK]
            .into_iter()
            .flat_map(move |start| ends.clone().map(|end| (start, end)));
        parts.map(move |(start, end)| [start, &bare, &end].concat())
    });
    let checksum = |text: String| {
        let sql = AssertSqlSafe(text).into_sql_str();
        Migration::new(0, "".into(), file.migration_type, sql, false)
            .checksum
            .into()
    };
    std::iter::once(file.checksum.to_vec()).chain(forms.map(checksum))
}
