//! Debugging a busy service with agents and checkouts, for three tenants.

mod browser;
mod page_size;
mod pages;
mod previews;
mod service;
