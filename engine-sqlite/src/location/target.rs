//! Deriving a database's location from a path, a URL or a pool's options.

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use alkstore::engine::{scheme, without_login};
use alkstore::{Error, Result};
use sqlx::ConnectOptions as _;
use sqlx::sqlite::SqliteConnectOptions;

use super::Location;

/// Returns the file that a path or URL names, or `None` for a database in memory. For the CLI.
#[doc(hidden)]
pub fn __file_of(target: &str) -> Result<Option<PathBuf>> {
    let location = Location::parse(target)?;
    Ok((!location.memory).then_some(location.name))
}

impl Location {
    /// Parses a path, or a URL that starts with `sqlite:`.
    pub(crate) fn parse(target: &str) -> Result<Self> {
        if target == ":memory:" {
            return Ok(Self::in_memory());
        }
        if target.trim().is_empty() {
            return Err(invalid(target, "it is blank: pass a path, or `:memory:`"));
        }
        if target.contains(char::is_control) {
            let reason = "it contains a control character, such as a trailing newline";
            return Err(invalid(&without_login(target), reason));
        }
        match scheme(target) {
            "" if target.contains("://") => Err(invalid(
                &without_login(target),
                "a URL must begin with its scheme: remove the quotes or spaces around it",
            )),
            "" => refuse_login(target, Self::from_path(target)),
            scheme if scheme.eq_ignore_ascii_case("sqlite") => {
                let rest = &target[scheme.len() + 1..];
                let parsed = Self::from_url(target, &target[scheme.len()..]);
                refuse_login(rest.strip_prefix("//").unwrap_or(rest), parsed)
            }
            scheme if scheme.eq_ignore_ascii_case("file") => Err(invalid(
                &without_login(target),
                "SQLite's own URIs are not supported: write sqlite://app.db?mode=rwc, or the \
                 path alone",
            )),
            scheme => Err(invalid(
                &without_login(target),
                format!(
                    "`{scheme}:` is not a SQLite URL scheme: use a path or sqlite://app.db, and \
                     put `./` before a path that contains a colon"
                ),
            )),
        }
    }

    fn from_path(target: &str) -> Result<Self> {
        let is_key_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        let has_parameter = target
            .split_once('?')
            .and_then(|(_, query)| query.split_once('='))
            .is_some_and(|(key, _)| !key.is_empty() && key.bytes().all(is_key_byte));
        if has_parameter {
            let reason = "a path takes no parameters: write it as a URL, such as \
                          sqlite://app.db?mode=rwc";
            return Err(invalid(target, reason));
        }
        Self::from_file(Path::new(target), target)
    }

    /// Parses the part of a URL after its scheme.
    fn from_url(target: &str, rest: &str) -> Result<Self> {
        let example = "write a URL such as sqlite://app.db?mode=rwc, or sqlite::memory:";
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let pairs = || form_urlencoded::parse(query.as_bytes());
        // sqlx refuses parameters that it doesn't know.
        let for_driver = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs().filter(|(key, _)| key != "single_host"))
            .finish();
        let options = SqliteConnectOptions::from_str(&format!("sqlite{path}?{for_driver}"))
            .map_err(|error| invalid(target, format!("{error}; {example}")))?;
        let mut is_single_host = false;
        let mut mode = None;
        for (key, value) in pairs() {
            match (&*key, &*value) {
                ("mode", value) => mode = Some(value.to_owned()),
                ("single_host", value @ ("true" | "false")) => is_single_host = value == "true",
                ("vfs", _) | ("cache", "private") | ("immutable", "false" | "0") => {}
                (key, value) => {
                    let reason = format!(
                        "`{key}={value}` is not supported: the parameters are mode, vfs and single_host=true"
                    );
                    return Err(invalid(target, reason));
                }
            }
        }
        let (driver_mode, vfs) = mode_and_vfs(&options);
        if driver_mode == "memory" && vfs.is_none() {
            return Ok(Self::in_memory());
        }
        let file = options.get_filename();
        if file.as_os_str().is_empty() {
            return Err(invalid(target, format!("the URL has no path; {example}")));
        }
        if file.to_string_lossy().starts_with("file:") {
            let reason = "SQLite's own URIs are not supported within a URL: write sqlite://app.db";
            return Err(invalid(target, reason));
        }
        Ok(Self {
            vfs,
            create: matches!(mode.as_deref(), None | Some("rwc")),
            read_only: mode.as_deref() == Some("ro"),
            is_single_host,
            ..Self::from_file(file, target)?
        })
    }

    /// Returns the location of the database of an application's pool.
    pub(crate) fn from_pool(options: &SqliteConnectOptions) -> Result<Self> {
        const SUPPORTED: &str = "its filename must be a file path, or `file:/name?vfs=memdb` for a shared in-memory \
             database";
        let (mode, mut vfs) = mode_and_vfs(options);
        let name = options.get_filename();
        let display_name = name.display().to_string();
        let memdb = display_name.contains("vfs=memdb") || vfs.as_deref() == Some("memdb");
        if (mode == "memory" && !memdb)
            || display_name.contains("mode=memory")
            || display_name == ":memory:"
            || display_name.is_empty()
        {
            return Err(invalid_pool(&display_name, SUPPORTED));
        }
        if memdb && !(display_name.starts_with("file:/") || display_name.starts_with('/')) {
            return Err(invalid_pool(&display_name, SUPPORTED));
        }
        let mut create = mode == "rwc";
        if !memdb && display_name.starts_with("file:") {
            let query = display_name.split_once('?').map_or("", |(_, query)| query);
            for (key, value) in form_urlencoded::parse(query.as_bytes()) {
                match (&*key, &*value) {
                    ("mode", mode) => create |= mode == "rwc",
                    ("vfs", name) => vfs = Some(name.to_owned()),
                    _ => {
                        let reason = "a URI can only have the parameters mode and vfs: pass the path \
                                      of the file";
                        return Err(invalid_pool(&display_name, reason));
                    }
                }
            }
        }
        let location = if display_name.starts_with("file:") || memdb {
            Self::named(name.to_owned())
        } else {
            Self::from_file(name, &display_name)
                .map_err(|_| invalid_pool(&display_name, SUPPORTED))?
        };
        Ok(Self {
            vfs,
            memory: memdb,
            create,
            read_only: mode == "ro",
            ..location
        })
    }

    /// Returns the location of a file.
    fn from_file(name: &Path, target: &str) -> Result<Self> {
        let name = match name.to_str() {
            Some(name) if cfg!(windows) => Path::new(without_slash_before_drive(name)),
            _ => name,
        };
        let absolute = std::path::absolute(name).map_err(|error| {
            invalid(
                target,
                format!("it cannot be made an absolute path: {error}"),
            )
        })?;
        Ok(Self::named(absolute))
    }
}

/// Turns the path of `sqlite:///C:/app.db` into `C:/app.db`, as SQLite does on Windows. Windows
/// itself would take `C:` for a folder on the current drive.
fn without_slash_before_drive(name: &str) -> &str {
    let has_drive = |rest: &&str| match rest.as_bytes() {
        [letter, b':', ..] => letter.is_ascii_alphabetic(),
        _ => rest.starts_with(r"\\?\"),
    };
    name.strip_prefix('/').filter(has_drive).unwrap_or(name)
}

/// Keeps a connection string that was passed as a path out of messages and file names. So a new file with `@`, `=`
/// or `:` in a relative path must be in a folder that the path names, and that exists.
fn refuse_login(text: &str, parsed: Result<Location>) -> Result<Location> {
    let path = text.split('?').next().unwrap_or_default();
    let is_absolute = Path::new(path).is_absolute() && !path.starts_with("//");
    let is_usable = |location: &Location| {
        let has_folder = path.contains(std::path::is_separator)
            && location.name.parent().is_some_and(Path::exists);
        let may_not_be_on_disk = location.memory || location.vfs.is_some();
        may_not_be_on_disk || location.name.exists() || has_folder
    };
    if is_absolute || !path.contains(['@', '=', ':']) || parsed.as_ref().is_ok_and(is_usable) {
        return parsed;
    }
    let reason = "it may be a connection string: use a URL such as \
                  postgres://role:password@host:port/database or sqlite://app.db. If it is \
                  a file's name, put `./` before it, and check that its folder exists";
    Err(invalid("…", reason))
}

/// Returns the `mode` and `vfs` options, which sqlx only exposes through a URL.
fn mode_and_vfs(options: &SqliteConnectOptions) -> (String, Option<String>) {
    // `to_url_lossy` panics on some filenames, so substitute a safe one.
    let url = options.clone().filename("/name").to_url_lossy();
    let value = |name| {
        let mut pairs = url.query_pairs();
        pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
    };
    (value("mode").unwrap_or_default(), value("vfs"))
}

fn invalid(target: &str, reason: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::InvalidArgument {
        argument: "target",
        // Omit the parameters: a URL written for another driver may have an encryption key there.
        value: target.split('?').next().unwrap_or_default().into(),
        reason: reason.into(),
    }
}

pub(super) fn invalid_pool(name: &str, reason: &'static str) -> Error {
    Error::InvalidArgument {
        argument: "pool",
        value: name.into(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slash_before_a_drive_is_dropped() {
        for name in ["C:/a.db", r"d:\a.db", r"\\?\C:\a.db"] {
            assert_eq!(without_slash_before_drive(&format!("/{name}")), name);
        }
        for name in ["C:/a.db", "/data/a.db", "//server/share/a.db", "/1:/a.db"] {
            assert_eq!(without_slash_before_drive(name), name);
        }
    }

    #[tokio::test]
    async fn a_url_with_three_slashes_opens_directly_and_through_a_pool() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("app.db");
        let path = file.display().to_string().replace('\\', "/");
        let url = format!("sqlite:///{}", path.trim_start_matches('/'));
        let options = crate::SqliteOptions::new;
        options().open(&url).await.expect("the URL opens");
        assert!(file.exists());
        let pool = sqlx::SqlitePool::connect(&url).await.expect("a pool");
        options().over_pool(pool).await.expect("the pool is used");
    }
}
