//! Runs the first program of several guide pages on both engines.
//!
//! On its page, each program opens SQLite. The copy in `first_programs` only differs in that `main`
//! takes the store as an argument, and leaves the test process's signals alone.

#![allow(clippy::print_stdout, reason = "the programs show their results")]

/// Applies those changes to a page's first code block.
fn with_store_as_argument(page: &str) -> String {
    let block = page.split("```").nth(1).expect("a code block");
    // The first line names the language.
    let lines = block.split_inclusive('\n').skip(1);
    let program: String = lines
        .filter(|line| *line != "use alkstore_sqlite::Sqlite;\n")
        .filter(|line| !line.starts_with("    let store = Store::<Sqlite>::open("))
        .collect();
    let program = program.replace("StopToken::on_signal()?", "StopToken::new()");
    program.replace(
        "#[tokio::main]\nasync fn main()",
        "async fn main<E: alkstore::Engine>(store: Store<E>)",
    )
}

macro_rules! program {
    ($page:literal) => {
        include!(concat!("first_programs/", $page, ".rs"));

        use alkstore_test::TestDb;

        #[test]
        fn the_page_shows_the_tested_program() {
            let page = include_str!(concat!("../../../guide/", $page, ".md"));
            let tested = include_str!(concat!("first_programs/", $page, ".rs"));
            assert_eq!(super::with_store_as_argument(page), tested);
        }
    };
}

/// Returns the single number that `sql` selects.
async fn number(db: &alkstore_test::TestDb, sql: &'static str) -> i64 {
    let select = alkstore_sql::query_scalar(sql);
    select.fetch_one(db.store()).await.expect(sql)
}

mod contract {
    program!("contract");

    #[alkstore_test::test]
    async fn the_job_is_packed(db: TestDb) -> Result<(), Box<dyn std::error::Error>> {
        main(db.open().await?).await?;
        assert_eq!(super::number(&db, "SELECT order_id FROM parcels").await, 7);
        Ok(())
    }
}

mod locks {
    program!("locks");

    #[alkstore_test::test]
    async fn the_books_are_closed(db: TestDb) -> Result<(), BoxError> {
        main(db.open().await?).await?;
        let select = "SELECT cents FROM closings";
        assert_eq!(super::number(&db, select).await, 25_000);
        Ok(())
    }
}

mod notifications {
    program!("notifications");

    #[alkstore_test::test]
    async fn the_listener_reads_the_price(db: TestDb) -> Result<(), Box<dyn std::error::Error>> {
        main(db.open().await?).await?;
        assert_eq!(super::number(&db, "SELECT cents FROM prices").await, 300);
        Ok(())
    }
}

mod outbox {
    program!("outbox");

    #[alkstore_test::test]
    async fn the_bill_is_delivered(db: TestDb) -> Result<(), Box<dyn std::error::Error>> {
        main(db.open().await?).await?;
        assert_eq!(super::number(&db, "SELECT cents FROM orders").await, 250);
        Ok(())
    }
}

mod schedules {
    program!("schedules");

    use alkstore::worker::Failure;
    use tokio::time::{Duration, sleep, timeout};

    use super::number;

    #[alkstore_test::test]
    async fn both_handlers_run(db: TestDb) -> Result<(), Failure> {
        const POLL: Duration = Duration::from_millis(20);
        let store = db.store();
        let run_both = async {
            while store.schedules("", 2).await?.len() < 2 {
                sleep(POLL).await;
            }
            let sessions = query("INSERT INTO sessions VALUES (0), ($1)");
            sessions.bind(i64::MAX).execute(store).await?;
            let order = query("INSERT INTO orders VALUES (0)");
            order.execute(store).await?;
            store.run_schedule("cleanup").await?;
            store.run_schedule("report").await?;
            while number(&db, "SELECT count(*) FROM sessions").await == 2
                || number(&db, "SELECT count(*) FROM reports").await == 0
            {
                sleep(POLL).await;
            }
            Ok::<_, Failure>(())
        };
        tokio::select! {
            result = main(db.open().await?) => panic!("the service ended: {result:?}"),
            result = timeout(MINUTE, run_both) => result??,
        }
        let session = number(&db, "SELECT expires_at FROM sessions").await;
        assert_eq!(session, i64::MAX);
        assert_eq!(number(&db, "SELECT orders FROM reports").await, 1);
        Ok(())
    }
}
