//! Tests of other drivers and ORMs. They share one program, because linking is slow.

mod any_engine;
mod guide;
mod lists;
mod migrations;
mod orm;
mod orm_on_another_engine;
mod services;
mod support;
mod transfers;
