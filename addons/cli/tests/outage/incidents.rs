//! Incidents in which the operator's own action could cost a customer a paid order. The final audit
//! checks that each ships.

use alkstore::{HOUR, Job, JobState, MINUTE};

use crate::Result;
use crate::advice::text;
use crate::simulation::Simulation;
use crate::world::Release;

impl Simulation<'_> {
    pub(crate) async fn meet_incidents(&mut self) -> Result {
        self.lose_webhook("order-lost").await?;
        self.pause_orders("order-paused").await?;
        self.restart_from_payment("order-restarted").await?;
        // A wrong refund would come with the next settlement.
        self.advance(2 * HOUR);
        self.drain().await
    }

    async fn order(&self, name: &str) -> Result<Job> {
        let job = self.queue("orders")?.workflow_by_key(name).latest().await?;
        Ok(job.ok_or(format!("{name} is gone"))?)
    }

    /// Lets enough time pass for a payment's settlement to run, but not for an order to time out.
    async fn wait_for_operator(&mut self) -> Result {
        let delay = self.rng.u32(61..400) * MINUTE;
        self.advance(delay);
        self.drain().await
    }

    async fn lose_webhook(&mut self, name: &str) -> Result {
        let payment = format!("{name}/0");
        self.send("orders", name.into(), "small").await?;
        self.drain().await?;
        self.record_payment(name.into(), payment.clone(), true);
        self.wait_for_operator().await?;

        let answer = self.why(&self.order(name).await?).await?;
        if !text(&answer["advice"]).contains("replay the webhook") {
            self.api
                .world()
                .violation("no advice", name, &answer.to_string());
        }
        // A hasty operator only copies the command, and needs to be told again.
        if self.rng.bool() {
            self.cli(&text(&answer["command"]).replace("JSON", &format!("{payment:?}")))
                .await?;
            self.drain().await?;
            let answer = self.why(&self.order(name).await?).await?;
            if !text(&answer["explanation"]).contains("replay its webhook") {
                return Ok(());
            }
        }
        self.service.pay(name.into(), payment).await?;
        self.drain().await?;
        self.operate(self.unfinished().await?).await
    }

    async fn pause_orders(&mut self, name: &str) -> Result {
        self.send("orders", name.into(), "small").await?;
        if self.rng.bool() {
            self.drain().await?;
        }
        self.cli("alkstore pause orders").await?;
        for number in 0..self.rng.u8(1..3) {
            self.pay(name.into(), format!("{name}/{number}")).await?;
        }
        self.wait_for_operator().await?;
        let answer = self.why(&self.order(name).await?).await?;
        self.cli(text(&answer["command"])).await?;
        self.drain().await
    }

    async fn restart_from_payment(&mut self, name: &str) -> Result {
        // Earlier orders must end first, or the bad release would stop them too.
        self.advance(2 * HOUR);
        self.drain().await?;
        self.send("orders", name.into(), "small").await?;
        self.pay(name.into(), format!("{name}/0")).await?;
        self.api.world().release = Release::FailsAfterPayment;
        for _ in 0..20 {
            self.drain().await?;
            if self.order(name).await?.state == JobState::Dead {
                break;
            }
            self.advance(12 * HOUR);
        }
        self.api.world().release = Release::Stable;
        let id = self.order(name).await?.id;
        self.cli(&format!(
            "alkstore restart orders --id {id} --from paid --accept-risks --yes"
        ))
        .await?;
        self.drain().await
    }
}
