//! Large files and folders. At the large size, time must grow no faster than the input.

use std::time::Instant;

use alkstore_contract_tests::dials;

use super::*;

/// Applies what `make` returns for a tenth of `size` and for all of it, after the files that are there.
async fn check_growth(db: &TestDb, size: usize, make: impl Fn(usize) -> Vec<String>) -> Result<()> {
    let mut all = vec![TABLES.to_owned()];
    apply(db.store(), &[TABLES]).await?;
    let mut times = Vec::new();
    for size in [size / 10, size] {
        all.extend(make(size));
        let started = Instant::now();
        apply(db.store(), &Vec::from_iter(all.iter().map(String::as_str))).await?;
        times.push(started.elapsed());
    }
    let added = i64::try_from(size + size / 10)?;
    assert_eq!(count(db.store(), "items").await?, 3 + added);
    assert!(dials::is_small() || times[1] < times[0] * 15, "{times:?}");
    Ok(())
}

#[alkstore_test::test]
async fn a_seed_file_takes_linear_time(db: TestDb) -> Result<()> {
    let line = format!("{ADD_ITEM}; -- a row of the seed data\n");
    check_growth(&db, dials::size(1000, 100_000), |lines| {
        vec![line.repeat(lines)]
    })
    .await
}

#[alkstore_test::test]
async fn a_folder_takes_linear_time(db: TestDb) -> Result<()> {
    check_growth(&db, dials::size(20, 1000), |files| {
        vec![ADD_ITEM.to_owned(); files]
    })
    .await
}
