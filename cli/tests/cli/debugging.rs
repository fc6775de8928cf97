//! Debugging a busy service with agents and checkouts, for three tenants.

mod browser;
mod pages;
mod service;
