//! The billing service from `addons/drivers/services`, for the drivers that we support only on Postgres.

#[path = "../../services/src/billing.rs"]
mod billing;
#[cfg(test)]
mod tests;
pub mod with_diesel_async;
pub mod with_sea_orm;
pub mod with_sqlx;
