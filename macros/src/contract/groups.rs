//! The groups of extensions.
//!
//! They are defined here because `contract!` must know their members to mark tests as ignored.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};

#[rustfmt::skip]
const GROUPS: [(&str, &[&str]); 9] = [
    ("Workers", &["Upkeep", "LeaseCorrection", "BoundedClaims", "StoppedClock"]),
    ("Jobs", &["CancelInTx", "Debounce", "DeathNotices"]),
    ("Streams", &["ConsumerState", "StagedEvents", "Rewind", "StartAtEnd"]),
    ("Schedules", &["ScheduleBackoff", "Cron", "ScheduleRules"]),
    ("QueuePolicies", &["Policies", "GroupRates"]),
    ("Workflows", &["FanIns", "Runs"]),
    ("Operations", &["Activity"]),
    ("Sql", &["SqlProducers", "Commands"]),
    ("Transactions", &["Savepoints", "DatabaseIds"]),
];

/// Returns the members if `name` is a group, and otherwise `name` itself.
pub(super) fn extensions_of(name: Ident) -> Vec<Ident> {
    match GROUPS.iter().find(|(group, _)| name == group) {
        Some((_, members)) => {
            Vec::from_iter(members.iter().map(|member| Ident::new(member, name.span())))
        }
        None => vec![name],
    }
}

/// Expands `__extension_group!`: a `match` that finds the group of `extension`.
pub(crate) fn group_of(extension: &TokenStream) -> TokenStream {
    let arms = GROUPS.iter().map(|(group, members)| {
        let group = format_ident!("{group}");
        let members = members.iter().map(|member| format_ident!("{member}"));
        quote! { #(Extension::#members)|* => ExtensionGroup::#group }
    });
    quote! { match #extension { #(#arms),* } }
}
