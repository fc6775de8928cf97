//! A shopping cart whose actions are jobs in an ordered group.
//!
//! At checkout, the handler empties the cart and enqueues the order in one transaction. An action that
//! arrives meanwhile waits in the group, and goes into the next cart.

use alkstore::DAY;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{Policy, QueueDef, Tx, TypedQueue};
use alkstore_sqlite::{Sqlite, sqlx};

#[derive(serde::Serialize, serde::Deserialize)]
enum Action {
    Add(String),
    Remove(String),
    CheckOut,
}

/// A customer and their action.
type Change = (String, Action);

const ORDERS: QueueDef<(String, Vec<String>)> = QueueDef::new("orders");

/// Pass this to `carts.set_policy` at startup.
fn in_order() -> Policy {
    Policy::default().group_limit(1).hold_on_dead()
}

/// Your endpoint.
async fn update_cart(carts: &TypedQueue<Sqlite, Change>, customer: &str, action: Action) -> alkstore::Result<i64> {
    carts.job(&(customer.to_owned(), action)).group(customer).send().await
}

/// Register this with `handle_tx(carts.slots(8), apply)`.
async fn apply(tx: &mut Tx<Sqlite>, attempt: Attempt<App>, (customer, action): Change) -> Result<(), Failure> {
    match action {
        Action::Add(item) => {
            let add = sqlx::query("INSERT INTO cart_items (customer, item) VALUES (?, ?)");
            add.bind(customer).bind(item).execute(tx.connection()).await?;
        }
        Action::Remove(item) => {
            let remove = sqlx::query("DELETE FROM cart_items WHERE customer = ? AND item = ?");
            remove.bind(customer).bind(item).execute(tx.connection()).await?;
        }
        Action::CheckOut => {
            let take = sqlx::query_scalar("DELETE FROM cart_items WHERE customer = ? RETURNING item");
            let items: Vec<String> = take.bind(&customer).fetch_all(tx.connection()).await?;
            if !items.is_empty() {
                let orders = attempt.state.store.queue_of(ORDERS);
                orders.job(&(customer, items)).send_tx(tx).await?;
            }
        }
    }
    Ok(())
}

// Tests

const PATHS: [&str; 2] = ["/orders?items=jam", "/orders?items=tea"];

async fn open_shop(app: &App, actions: Vec<Action>) -> Result<(), Failure> {
    let mut tx = app.store.begin_tx().await?;
    sqlx::query("CREATE TABLE cart_items (customer TEXT, item TEXT)").execute(tx.connection()).await?;
    tx.commit().await?;

    let carts = workflows::<Change>(app);
    carts.set_policy(in_order().keep_done(1000 * DAY)).await?;
    for action in actions {
        update_cart(&carts, "ada", action).await?;
    }
    Ok(())
}

async fn place_order(attempt: Attempt<App>, (_, items): (String, Vec<String>)) -> Result<(), Failure> {
    let path = format!("/orders?items={}", items.join(","));
    attempt.state.api.post(&path, &attempt.step_key("order")).await.map(drop)
}

/// Adds tea after the first checkout has emptied the cart, but before it has finished.
async fn apply_while_shopping(tx: &mut Tx<Sqlite>, attempt: Attempt<App>, change: Change) -> Result<(), Failure> {
    let carts = workflows::<Change>(&attempt.state);
    let is_first_checkout = attempt.id == FIRST + 1;
    apply(tx, attempt, change).await?;
    if is_first_checkout {
        for action in [Action::Add("tea".into()), Action::CheckOut] {
            carts.job(&("ada".to_owned(), action)).group("ada").send_tx(tx).await?;
        }
    }
    Ok(())
}

/// Adds tea through the endpoint while the first order is being placed.
async fn place_order_while_shopping(attempt: Attempt<App>, order: (String, Vec<String>)) -> Result<(), Failure> {
    if order.1 == ["jam"] {
        let carts = workflows::<Change>(&attempt.state);
        update_cart(&carts, "ada", Action::Add("tea".into())).await?;
        update_cart(&carts, "ada", Action::CheckOut).await?;
    }
    place_order(attempt, order).await
}

#[tokio::test]
async fn an_action_during_checkout_goes_into_the_next_cart() -> Result<(), Finding> {
    explore(
        all_faults(),
        async |app| open_shop(app, vec![Action::Add("jam".into()), Action::CheckOut]).await,
        |app| worker(app)
            .handle_tx(workflows::<Change>(app).slots(1), apply_while_shopping)
            .handle(app.store.queue_of(ORDERS).slots(1), place_order),
        |api, _| {
            for order in PATHS {
                let [count] = api.counts([order]);
                assert!(count == 1 || (count == 0 && api.kept_failing(order)), "{count} times {order}");
            }
        },
    ).await
}

#[tokio::test]
async fn actions_apply_in_order_while_an_order_is_being_placed() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            let [jam, figs] = ["jam", "figs"].map(String::from);
            let actions = vec![Action::Add(jam), Action::Add(figs.clone()), Action::Remove(figs), Action::CheckOut];
            open_shop(app, actions).await
        },
        |app| worker(app)
            .handle_tx(workflows::<Change>(app).slots(1), apply)
            .handle(app.store.queue_of(ORDERS).slots(1), place_order_while_shopping),
        |api, _| assert_eq!(api.counts(PATHS), [1, 1]),
    ).await
}
