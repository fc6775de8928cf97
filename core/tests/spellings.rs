//! The natural ways to write handlers and calls compile.

#![allow(dead_code, reason = "this code is checked by being compiled")]

use alkstore::worker::{Attempt, Done, Failure, Outcome};
use alkstore::{
    Engine, HOUR, MINUTE, OnConflict, Result, SECOND, StopToken, Store, Tx, TypedQueue, TypedStream,
};

#[derive(serde::Serialize, serde::Deserialize)]
struct Mail {
    to: String,
}

async fn send(_: Attempt<u8>, _: Mail) -> Result<(), Failure> {
    Ok(())
}

async fn book<E: Engine>(_: &mut Tx<E>, _: Attempt<u8>, _: Mail) -> Result<Done, Failure> {
    Ok(Done)
}

fn spawnable<E: Engine>(
    store: Store<E>,
    mail: TypedQueue<E, Mail>,
    events: TypedStream<E, Mail>,
    letters: Vec<Mail>,
) {
    tokio::spawn(async move {
        let (welcome, key, mut tx) = (&letters[0], String::from("k"), store.begin_tx().await?);
        mail.job(welcome)
            .delay(HOUR)
            .group("ada")
            .send_tx(&mut tx)
            .await?;
        mail.job(welcome)
            .group(&welcome.to)
            .send_tx(&mut store.join_tx(tx.connection()))
            .await?;
        mail.job(welcome)
            .debounce(&key, 10 * SECOND, MINUTE)
            .send()
            .await?;
        mail.job(welcome)
            .unique(&format!("to {}", welcome.to), OnConflict::Keep)
            .send()
            .await?;
        mail.each(&letters)
            .group_by(|letter| &letter.to)
            .send()
            .await?;
        mail.each(letters.iter().skip(1))
            .unique_by(|letter| letter.to.to_lowercase(), OnConflict::Keep)
            .send()
            .await?;
        events
            .each(&letters)
            .key_by(|letter| letter.to.as_str())
            .send_tx(&mut tx)
            .await?;
        tx.commit().await?;

        let (captured, again) = (mail.clone(), mail.clone());
        let worker = store
            .worker("w", 7_u8)
            .handle(mail.slots(8).run_limit(MINUTE), send)
            .handle_tx(mail.slots(8), book)
            .handle(mail.slots(1), |attempt, _| async move {
                Ok(Outcome::Snooze(u32::from(attempt.state) * SECOND))
            })
            .handle(mail.batches(100).wait(SECOND), async |_, letters| {
                Ok(letters
                    .iter()
                    .map(|letter| {
                        if letter.to.is_empty() {
                            Err("no".into())
                        } else {
                            Ok(())
                        }
                    })
                    .collect::<Vec<_>>())
            })
            .handle_tx(events.consumer("a"), async move |tx, _, letter| {
                captured.job(&letter).group(&letter.to).send_tx(tx).await?;
                Ok(())
            })
            .handle_tx(
                events.consumer("b").batches(50),
                async move |tx, _, letters| {
                    again
                        .each(&letters)
                        .group_by(|letter| &letter.to)
                        .send_tx(tx)
                        .await?;
                    Ok(())
                },
            )
            .handle(events.by_key(mail.slots(8)), send);
        worker.run(StopToken::new()).await
    });
}
