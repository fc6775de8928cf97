//! Debugging a busy service with agents and checkouts, for three tenants.

mod browser;
mod buttons;
mod events;
mod going_back;
mod lists;
mod messages;
mod operator;
mod page_size;
mod pages;
mod previews;
mod service;
