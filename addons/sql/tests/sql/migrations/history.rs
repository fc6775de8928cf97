//! Finding the history, and comparing it with the files.

use super::*;

#[alkstore_test::test]
async fn a_renumbered_file_is_refused(db: TestDb) -> Result<()> {
    let to_cents = "UPDATE orders SET cents = cents * 100\n";
    let numbered = |version, text| {
        let mut all = Vec::from_iter(files(&[TABLES, text]).iter().cloned());
        all[1].version = version;
        Migrator::with_migrations(all)
    };
    let before = numbered(2, to_cents);
    migrate(db.store(), &before, &before).await?;
    for text in [to_cents, "UPDATE orders SET cents = cents * 100\r\n"] {
        let after = numbered(3, text);
        let error = migrate(db.store(), &after, &after).await.unwrap_err();
        assert!(
            error.to_string().contains("applied as version 2"),
            "{error}"
        );
    }
    assert_eq!(count(db.store(), "orders WHERE cents = 100").await?, 1);
    Ok(())
}

#[alkstore_test::test]
async fn line_ends_and_a_byte_order_mark_are_no_edit(db: TestDb) -> Result<()> {
    let forms = [
        "SELECT 1;\nSELECT 2;\n",
        "SELECT 1;\r\nSELECT 2;\r\n",
        "\u{feff}SELECT 1;\nSELECT 2;\n",
        "\u{feff}SELECT 1;\r\nSELECT 2;",
        "SELECT 1;\nSELECT 2;",
    ];
    apply(db.store(), &forms).await?;
    for form in forms {
        apply(db.store(), &[form; 5]).await?;
    }
    assert_refused(db.store(), &["SELECT 1; SELECT 2;\n"], &["modified"]).await;

    let marked = "\u{feff}-- no-transaction\r\nVACUUM";
    Ok(apply(db.store(), &[&forms[..], &[marked]].concat()).await?)
}

#[alkstore_test::test(engines(postgres))]
async fn a_history_in_another_schema_is_refused(db: TestDb) -> Result<()> {
    apply(db.store(), &[TABLES, "CREATE SCHEMA acme"]).await?;
    for path in ["acme,public", "acme"] {
        let url = format!("{}?options=-csearch_path%3D{path}", db.url());
        let tenant = Store::new(PostgresOptions::new().schema("alkstore").open(&url).await?);
        let names = ["\"public._sqlx_migrations\"", "\"acme._sqlx_migrations\""];
        assert_refused(&tenant, &[TABLES], &names).await;
        if path == "acme" {
            let mut own = files(&[TABLES]);
            own.dangerous_set_table_name("acme._sqlx_migrations");
            migrate(&tenant, &own, &own).await?;
            apply(&tenant, &[TABLES, ADD_ITEM]).await?;
        }
    }
    assert_eq!(count(db.store(), "acme.items").await?, 4);
    assert_eq!(count(db.store(), "public.items").await?, 3);
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn a_file_that_changes_the_databases_path_repeats_no_file(db: TestDb) -> Result<()> {
    let change = "CREATE SCHEMA app; DO $$ BEGIN
        EXECUTE format('ALTER DATABASE %I SET search_path = app', current_database()); END $$";
    let all = [TABLES, change, "CREATE TABLE later ()"];
    apply(db.store(), &all).await?;
    // A later deploy would put it there too.
    assert_eq!(count(db.store(), "app.later").await?, 0);
    assert_refused(&db.open().await?, &all, &["public._sqlx_migrations"]).await;
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn the_history_is_closed_to_supabases_api_roles(db: TestDb) -> Result<()> {
    let grants = "DO $$ BEGIN CREATE ROLE anon; EXCEPTION WHEN duplicate_object THEN END $$;
        ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon";
    let mut direct = PgConnection::connect(db.url()).await?;
    sqlx::raw_sql(grants).execute(&mut direct).await?;
    apply(db.store(), &[TABLES]).await?;
    for (table, expected) in [("_sqlx_migrations", false), ("items", true)] {
        let may =
            query_scalar::<bool>("SELECT has_table_privilege('anon', $1, 'DELETE, TRUNCATE')");
        assert_eq!(may.bind(table).fetch_one(db.store()).await?, expected);
    }
    Ok(())
}
