//! Parsing and validation of the input of the contract macros.

use std::collections::BTreeSet;

use proc_macro2::Ident;
use syn::parse::{Parse, ParseStream};
use syn::punctuated::Punctuated;
use syn::{
    Attribute, Error, LitStr, Path, Result, Token, Type, braced, bracketed, parenthesized,
    parse_quote, token,
};

use super::groups::extensions_of;
use crate::errors::Errors;

mod keyword {
    syn::custom_keyword!(cover);
    syn::custom_keyword!(extensions);
    syn::custom_keyword!(needs);
    syn::custom_keyword!(only);
    syn::custom_keyword!(skip);
    syn::custom_keyword!(static_dispatch);
}

/// `queue: a_case, another_case`
pub(super) struct CaseList {
    /// The function in `queue in crate::wrap: …`, through which each case's future passes.
    pub(super) wrapper: Option<Path>,
    pub(super) mechanism: Ident,
    pub(super) cases: Vec<Case>,
}

/// `#[cover] #[needs(Policies, Cron)] a_case`
pub(super) struct Case {
    pub(super) name: Ident,
    /// Whether the case is in the cover, the subset that has a case for every guarantee.
    pub(super) in_cover: bool,
    /// The extensions without which the case can't run.
    pub(super) needs: Vec<Ident>,
}

impl Parse for Case {
    fn parse(input: ParseStream) -> Result<Self> {
        let mut needs = Vec::new();
        let mut in_cover = false;
        while input.parse::<Option<Token![#]>>()?.is_some() {
            let attribute;
            bracketed!(attribute in input);
            if attribute.parse::<Option<keyword::cover>>()?.is_some() {
                in_cover = true;
                continue;
            }
            attribute.parse::<keyword::needs>()?;
            let list;
            parenthesized!(list in attribute);
            needs.extend(list.parse_terminated(Ident::parse, Token![,])?);
        }
        let name = input.parse()?;
        Ok(Self {
            name,
            in_cover,
            needs,
        })
    }
}

/// `[Workers, Cron]`: the extensions that an engine implements, with groups replaced by their members.
pub(super) struct Extensions(pub(super) Vec<Ident>);

impl Parse for Extensions {
    fn parse(input: ParseStream) -> Result<Self> {
        let list;
        bracketed!(list in input);
        let names = list.parse_terminated(Ident::parse, Token![,])?;
        Ok(Self(names.into_iter().flat_map(extensions_of).collect()))
    }
}

impl Parse for CaseList {
    fn parse(input: ParseStream) -> Result<Self> {
        let mechanism = input.parse()?;
        let wrapper = input.parse::<Option<Token![in]>>()?;
        let wrapper = wrapper
            .map(|_| input.call(Path::parse_mod_style))
            .transpose()?;
        input.parse::<Token![:]>()?;
        let cases = Punctuated::<Case, Token![,]>::parse_terminated(input)?;
        Ok(Self {
            wrapper,
            mechanism,
            cases: cases.into_iter().collect(),
        })
    }
}

impl CaseList {
    /// Removes cases that are listed more than once, and reports them.
    pub(super) fn remove_duplicates(&mut self, errors: &mut Errors) {
        let mut seen: Vec<Case> = Vec::with_capacity(self.cases.len());
        for case in self.cases.drain(..) {
            if seen.iter().any(|seen| seen.name == case.name) {
                errors.add(&case.name, "this case is already listed; remove it here");
            } else {
                seen.push(case);
            }
        }
        self.cases = seen;
    }
}

/// `sqlite: SqliteHarness, crate: renamed, only: boxed, extensions: [..], skip: {..}`
pub(super) struct Contract {
    /// Attributes for every generated test.
    pub(super) attributes: Vec<Attribute>,
    pub(super) engine: Ident,
    pub(super) harness: Type,
    /// Path of the crate with the cases, if not the default.
    pub(super) path: Option<Path>,
    pub(super) selection: Selection,
    pub(super) extensions: Option<Extensions>,
    pub(super) skips: Vec<Skip>,
}

/// The cases that run on the boxed store, and those that run with static dispatch.
#[derive(Clone, Copy)]
pub(super) enum Selection {
    All,
    /// `static_dispatch: sample`
    StaticSample,
    /// `static_dispatch: cover`
    StaticCover,
    /// `only: boxed`
    OnlyBoxed,
    /// `only: cover`
    OnlyCover,
}

impl Parse for Selection {
    fn parse(input: ParseStream) -> Result<Self> {
        let option = input.parse::<Ident>()?;
        input.parse::<Token![:]>()?;
        let value = input.parse::<Ident>()?;
        match (&*option.to_string(), &*value.to_string()) {
            ("only", "boxed") => Ok(Self::OnlyBoxed),
            ("only", "cover") => Ok(Self::OnlyCover),
            ("only", _) => Err(Error::new(value.span(), "expected `boxed` or `cover`")),
            (_, "sample") => Ok(Self::StaticSample),
            (_, "cover") => Ok(Self::StaticCover),
            _ => Err(Error::new(value.span(), "expected `sample` or `cover`")),
        }
    }
}

/// `notify::a_case = "reason"`
pub(super) struct Skip {
    pub(super) mechanism: Ident,
    pub(super) case: Ident,
    pub(super) reason: LitStr,
}

impl Parse for Contract {
    fn parse(input: ParseStream) -> Result<Self> {
        let attributes = input.call(Attribute::parse_outer)?;
        let engine = input.parse()?;
        if !input.peek(Token![:]) {
            return Err(input.error("the contract needs a harness; write `engine: Harness`"));
        }
        input.parse::<Token![:]>()?;
        let harness = input.parse()?;
        let mut path = None;
        let mut more = input.parse::<Option<Token![,]>>()?.is_some();
        if more && input.peek(Token![crate]) {
            input.parse::<Token![crate]>()?;
            input.parse::<Token![:]>()?;
            path = Some(input.call(Path::parse_mod_style)?);
            more = input.parse::<Option<Token![,]>>()?.is_some();
        }
        let mut selection = Selection::All;
        if more && (input.peek(keyword::only) || input.peek(keyword::static_dispatch)) {
            selection = input.parse()?;
            more = input.parse::<Option<Token![,]>>()?.is_some();
        }
        let mut extensions = None;
        if more && input.peek(keyword::extensions) {
            input.parse::<keyword::extensions>()?;
            input.parse::<Token![:]>()?;
            extensions = Some(input.parse()?);
            more = input.parse::<Option<Token![,]>>()?.is_some();
        }
        let mut skips = Vec::new();
        if more && !input.is_empty() {
            if !input.peek(keyword::skip) {
                return Err(input.error(
                    "expected an option; their order is `crate`, `only` or `static_dispatch`, \
                     `extensions`, `skip`",
                ));
            }
            input.parse::<keyword::skip>()?;
            input.parse::<Token![:]>()?;
            skips = parse_skips(input)?;
            input.parse::<Option<Token![,]>>()?;
        }
        Ok(Self {
            attributes,
            engine,
            harness,
            path,
            selection,
            extensions,
            skips,
        })
    }
}

impl Parse for Skip {
    fn parse(input: ParseStream) -> Result<Self> {
        let mechanism = input.parse()?;
        input.parse::<Token![::]>()?;
        let case = input.parse()?;
        input.parse::<Token![=]>()?;
        let reason = input.parse()?;
        Ok(Self {
            mechanism,
            case,
            reason,
        })
    }
}

fn parse_skips(input: ParseStream) -> Result<Vec<Skip>> {
    let skips;
    braced!(skips in input);
    let skips = Punctuated::<Skip, Token![,]>::parse_terminated(&skips)?;
    Ok(skips.into_iter().collect())
}

impl Contract {
    /// Checks reasons and duplicates. Only [`MechanismTests`] can check that the cases exist.
    pub(super) fn check_skips(&self, errors: &mut Errors) {
        for (index, skip) in self.skips.iter().enumerate() {
            if skip.reason.value().trim().is_empty() {
                errors.add(
                    &skip.reason,
                    "a skipped case needs a reason, which every test run shows; say why the \
                     engine cannot pass it",
                );
            }
            let is_same =
                |other: &Skip| (&other.mechanism, &other.case) == (&skip.mechanism, &skip.case);
            if self.skips[..index].iter().any(is_same) {
                errors.add(&skip.case, "this case is already skipped; remove it here");
            }
        }
    }
}

/// `[queue: a_case, another_case] static_dispatch { queue::a_case = "reason" } [Cron] renamed`
pub(super) struct MechanismTests {
    pub(super) list: CaseList,
    pub(super) attributes: Vec<Attribute>,
    variant: Ident,
    skips: Vec<Skip>,
    pub(super) extensions: Option<Extensions>,
    pub(super) path: Path,
}

impl Parse for MechanismTests {
    fn parse(input: ParseStream) -> Result<Self> {
        let list;
        bracketed!(list in input);
        Ok(Self {
            list: list.parse()?,
            attributes: input.call(Attribute::parse_outer)?,
            variant: input.parse()?,
            skips: parse_skips(input)?,
            extensions: input
                .peek(token::Bracket)
                .then(|| input.parse())
                .transpose()?,
            path: if input.is_empty() {
                default_path()
            } else {
                input.call(Path::parse_mod_style)?
            },
        })
    }
}

/// Path of the crate with the cases, unless the dependency on it is renamed.
pub(super) fn default_path() -> Path {
    parse_quote!(::alkstore_contract_tests)
}

impl MechanismTests {
    /// Returns `true` for the tests on the boxed store.
    pub(super) fn is_boxed(&self) -> bool {
        self.variant == "boxed" || self.variant == "cover"
    }

    /// Returns the cases that become tests.
    ///
    /// A sample has the mechanism's first case for each set of extensions that its cases need,
    /// including the empty set. It thus touches every feature without a list to maintain.
    pub(super) fn cases(&self) -> impl Iterator<Item = &Case> {
        let mut sampled = BTreeSet::new();
        let variant = self.variant.to_string();
        self.list.cases.iter().filter(move |case| match &*variant {
            "sample" => sampled.insert(BTreeSet::from_iter(&case.needs)),
            "cover" | "static_cover" => case.in_cover,
            _ => true,
        })
    }

    /// Returns the reason if a case is skipped.
    pub(super) fn skip_reason(&self, case: &Case) -> Option<String> {
        if let Some(skip) = self.skips.iter().find(|skip| skip.case == case.name) {
            return Some(skip.reason.value());
        }
        let Extensions(implemented) = self.extensions.as_ref()?;
        let missing = case.needs.iter().find(|name| !implemented.contains(name))?;
        Some(format!("the engine lacks the extension {missing}"))
    }

    /// Reports skips that name unknown cases. Both variants receive the same skips, so only the
    /// boxed one checks them, to avoid duplicate errors.
    pub(super) fn check_skips(&self, errors: &mut Errors) {
        if !self.is_boxed() {
            return;
        }
        let CaseList {
            mechanism, cases, ..
        } = &self.list;
        for Skip { case, .. } in &self.skips {
            if cases.iter().any(|listed| listed.name == *case) {
                continue;
            }
            let similar = similar_names(&case.to_string(), cases);
            let advice = if similar.is_empty() {
                " and none with a similar name; remove the skip".to_owned()
            } else {
                format!("; did you mean `{}`?", similar.join("` or `"))
            };
            errors.add(case, &format!("`{mechanism}` has no case `{case}`{advice}"));
        }
    }
}

/// Returns up to three cases whose names differ little from `name`, the most similar first.
fn similar_names(name: &str, cases: &[Case]) -> Vec<String> {
    let cases = cases.iter().map(|case| case.name.to_string());
    let mut similar: Vec<_> = cases
        .map(|case| (edit_distance(name, &case), case))
        .filter(|(distance, case)| *distance <= case.len().max(name.len()) / 3)
        .collect();
    similar.sort();
    similar.into_iter().take(3).map(|(_, case)| case).collect()
}

/// Computes the Levenshtein distance of two names.
fn edit_distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.chars().count()).collect();
    for (above, letter) in one.chars().enumerate() {
        let mut left = above + 1;
        let mut diagonal = std::mem::replace(&mut row[0], left);
        for (column, other) in other.chars().enumerate() {
            let replaced = diagonal + usize::from(letter != other);
            diagonal = row[column + 1];
            left = replaced.min(left + 1).min(diagonal + 1);
            row[column + 1] = left;
        }
    }
    row.last().copied().unwrap_or(0)
}
