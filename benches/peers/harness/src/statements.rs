//! Counts the statements that clients send to Postgres.
//!
//! This runs `psql`, because the libraries need different versions of the Postgres drivers.

use std::process::Command;

use crate::Result;

pub(crate) fn reset(url: &str) -> Result<()> {
    psql(url, "CREATE EXTENSION IF NOT EXISTS pg_stat_statements SCHEMA public; SELECT public.pg_stat_statements_reset()").map(drop)
}

/// Returns the number of calls and the start of each statement since the reset, most frequent first.
pub(crate) fn read(url: &str) -> Result<Vec<(u32, String)>> {
    let query = r"SELECT calls, left(regexp_replace(query, '\s+', ' ', 'g'), 100) FROM public.pg_stat_statements
        WHERE query NOT LIKE '%pg_stat_statements%' ORDER BY calls DESC";
    let rows = psql(url, query)?;
    let rows = rows.lines().filter_map(|row| row.split_once('|'));
    rows.map(|(calls, text)| Ok((calls.parse()?, text.to_owned())))
        .collect()
}

fn psql(url: &str, query: &str) -> Result<String> {
    let output = Command::new("psql").args([url, "-XAtc", query]).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
    }
    Ok(String::from_utf8(output.stdout)?)
}
