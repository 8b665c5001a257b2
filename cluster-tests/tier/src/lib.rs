//! The [`macro@tier`] attribute, which declares when a test runs, how it is scheduled and what it needs.

use std::collections::BTreeSet;

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::punctuated::Punctuated;
use syn::{Error, Ident, ItemFn, Meta, Token, parse_macro_input};

const TIERS: [&str; 3] = ["quick", "ci", "long"];
const CLASSES: [&str; 3] = ["idle", "alone", "background"];
const FLAGS: [&str; 2] = ["in_memory", "slow"];
/// Has a function `need_WORD` for each word that `needs(…)` may list.
const NEEDS: [&str; 2] = [
    include_str!("../../../scripts/needs.sh"),
    include_str!("../../../scripts/lib.sh"),
];

/// Declares a test, in place of `#[test]` or `#[tokio::test]`. A test without this attribute is in the quick tier.
///
/// ```text
/// #[tier(long, alone, needs(root, haproxy))]
/// async fn name() {}
/// ```
///
/// Nextest can schedule tests only by name, so the declaration becomes the end of the name:
/// `name::tier_long::alone::needs_haproxy::needs_root`. The tier comes first, then the class, the flags in the order
/// below, and the needs in alphabetical order. No module or test may have the name of such a segment.
///
/// # Tier
/// The first word.
/// - `quick`: run by `scripts/test`.
/// - `ci`: run by `scripts/test --ci`. With the quick tier it forms the gate, so it must be cheap and repeatable.
/// - `long`: run by `scripts/test --long`, with a new seed each time.
///
/// # Class
/// At most one. Without a class, a test takes about one core.
/// - `idle`: puts no load on its nodes, and mostly waits for starts and timeouts. It runs in addition to other tests.
/// - `alone`: saturates the CPU, or counts elections or failed calls. Nothing runs beside it.
/// - `background`: does not depend on real time, so it runs at a low priority.
///
/// # Flags
/// - `in_memory`: requires leaders to stay in place. It keeps its data in memory if possible, because on a shared disk
///   one slow fsync can cost a leader its lease.
/// - `slow`: takes more than about 30 s, so it is started first.
/// - `current_thread`: an async test gets Tokio's current-thread runtime instead of the multi-threaded one. This flag
///   is not part of the name.
///
/// # Needs
/// `needs(…)` lists what a test uses beyond the server and the tools that build it. The runner leaves out a test whose
/// needs the machine does not meet, and reports it as skipped. The harness fails a test that uses an undeclared one.
/// Each word is a function `need_WORD` in `scripts/needs.sh`, which installs or probes it.
#[proc_macro_attribute]
pub fn tier(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let words = parse_macro_input!(arguments with Punctuated::<Meta, Token![,]>::parse_terminated);
    let function = parse_macro_input!(item as ItemFn);
    match Declaration::parse(&words, &function) {
        Ok(declaration) => declaration.expand(&function),
        Err(error) => error.to_compile_error().into(),
    }
}

/// The validated arguments of the attribute.
struct Declaration {
    /// The segments that follow the function's name. Never empty.
    segments: Vec<String>,
    is_current_thread: bool,
}

impl Declaration {
    fn parse(words: &Punctuated<Meta, Token![,]>, function: &ItemFn) -> syn::Result<Self> {
        let invalid = |message: &str| Error::new_spanned(words, message);
        let mut rest = words.iter();
        let tier = rest.next().ok_or_else(|| invalid("expected a tier"))?;
        let tier = one_of(tier.require_path_only()?.require_ident()?, &TIERS)?;
        let mut options = Vec::new();
        let mut needs = BTreeSet::new();
        for word in rest {
            if word.path().is_ident("needs") {
                for need in word
                    .require_list()?
                    .parse_args_with(Punctuated::<Ident, Token![,]>::parse_terminated)?
                {
                    if !NEEDS.iter().any(|script| script.contains(&format!("\nneed_{need}() "))) {
                        return Err(Error::new(
                            need.span(),
                            format!("scripts/needs.sh has no function need_{need}"),
                        ));
                    }
                    needs.insert(need.to_string());
                }
            } else {
                let known = [&CLASSES[..], &FLAGS, &["current_thread"]].concat();
                options.push(one_of(word.require_path_only()?.require_ident()?, &known)?);
            }
        }
        if options.iter().filter(|option| CLASSES.contains(option)).count() > 1 {
            return Err(invalid("a test has at most one class"));
        }
        let is_current_thread = options.contains(&"current_thread");
        if is_current_thread && function.sig.asyncness.is_none() {
            return Err(invalid("`current_thread` applies only to an async function"));
        }

        let mut segments = vec![format!("tier_{tier}")];
        segments.extend(
            CLASSES
                .into_iter()
                .chain(FLAGS)
                .filter(|word| options.contains(word))
                .map(String::from),
        );
        segments.extend(needs.iter().map(|need| format!("needs_{need}")));
        Ok(Self {
            segments,
            is_current_thread,
        })
    }

    /// Returns the function, and a module of the same name in which a nested test calls it.
    fn expand(&self, function: &ItemFn) -> TokenStream {
        let name = &function.sig.ident;
        let output = &function.sig.output;
        let parents = self.segments.iter().map(|_| quote!(super::));
        let call = quote!(#(#parents)* #name());
        let mut inner_first = self.segments.iter().rev().map(|segment| format_ident!("{segment}"));
        let leaf = inner_first.next();
        let flavor = if self.is_current_thread {
            "current_thread"
        } else {
            "multi_thread"
        };
        let test = match function.sig.asyncness {
            Some(_) => quote!(#[::tokio::test(flavor = #flavor)] async fn #leaf() #output { #call.await }),
            None => quote!(#[test] fn #leaf() #output { #call }),
        };
        let nested = inner_first.fold(test, |inner, module| quote!(mod #module { #inner }));
        let conditions = function
            .attrs
            .iter()
            .filter(|attribute| attribute.path().is_ident("cfg"));
        // `cfg(test)` makes clippy apply its exceptions for tests to the function.
        quote!(#[cfg(test)] #function #(#conditions)* mod #name { #nested }).into()
    }
}

fn one_of(word: &Ident, known: &[&'static str]) -> syn::Result<&'static str> {
    let found = known.iter().copied().find(|known| word == known);
    found.ok_or_else(|| Error::new(word.span(), format!("expected one of: {}", known.join(", "))))
}
