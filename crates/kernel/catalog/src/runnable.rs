//! Libraries in the form in which calls use them.

use std::sync::Arc;

use cirrus_lua::{LibrarySource, check_callable};
use cirrus_proto::name::EVAL_FUNCTION;
use cirrus_proto::v1::ProcedureDeclaration;
use cirrus_proto::{Failure, Principal};

use super::libraries::{self, Versioned};
use super::reads::Reads;
use super::snapshot::CatalogSnapshot;
use super::terms::{Called, Terms};

/// A version of a library that is ready to be called.
#[derive(Debug)]
pub struct Runnable {
    /// The version itself.
    pub source: LibrarySource,
    /// The libraries that this version requires, each after its own requirements.
    pub required: Vec<LibrarySource>,
    /// Whether double quotes only stand for names in the SQL of its calls.
    pub strict_quotes: bool,
    /// Whether a call fails if its function returns several values.
    /// Returning them as a list would change the type of results such as `return text:gsub(a, b)`.
    pub strict_returns: bool,
    /// Sorted by name.
    declarations: Vec<ProcedureDeclaration>,
    /// Names of the functions that can be called, sorted.
    functions: Vec<String>,
}

impl Runnable {
    pub(crate) fn new(reads: &dyn Reads, versioned: Versioned) -> Result<Arc<Self>, Failure> {
        let declarations = versioned.header.declarations.clone();
        let functions = versioned.header.functions.clone();
        let strict_quotes = versioned.header.strict_quotes;
        let strict_returns = versioned.header.strict_returns;
        let source = versioned.into_source(reads)?;
        let required = libraries::required(reads, &source)?;
        Ok(Arc::new(Runnable {
            source,
            required,
            strict_quotes,
            strict_returns,
            declarations,
            functions,
        }))
    }

    /// Returns the library's declaration of a function.
    pub fn declaration(&self, function: &str) -> Option<&ProcedureDeclaration> {
        let index = self
            .declarations
            .binary_search_by(|declaration| declaration.name.as_str().cmp(function))
            .ok()?;
        Some(&self.declarations[index])
    }

    /// Whether the library declares any function.
    pub fn has_declarations(&self) -> bool {
        !self.declarations.is_empty()
    }

    /// Fails with FUNCTION_NOT_FOUND unless the function can be called.
    pub fn check_callable(&self, function: &str) -> Result<(), Failure> {
        check_callable(
            &self.source.name,
            function,
            &self.functions,
            &self.declarations,
        )
    }

    /// Whether the library has a function with this name that can be called.
    pub fn exports(&self, function: &str) -> bool {
        self.functions
            .binary_search_by(|listed| listed.as_str().cmp(function))
            .is_ok()
    }

    /// Returns the size of this version's source, and of all that it requires.
    pub(crate) fn source_bytes(&self) -> usize {
        let mut bytes = 0;
        for library in self.required.iter().chain([&self.source]) {
            bytes += library.source.len();
            for module in &library.modules {
                bytes += module.source.len();
            }
        }
        bytes
    }
}

/// The library version that a call runs, according to this node's catalog.
#[derive(Clone)]
pub struct Found {
    /// The library's version, with all that it requires.
    pub runnable: Arc<Runnable>,
    /// The snapshot in which it was found. All else that the call uses must come from there.
    pub catalog: Arc<CatalogSnapshot>,
    /// The library's canary, whichever version this call runs. 0: it has none.
    pub canary_version: u64,
    /// The library's limits, and when it was activated.
    pub terms: Terms,
}

impl Found {
    /// Describes the result of [`cirrus_lua::eval_library`], which no catalog stores.
    pub fn of_eval(source: LibrarySource, catalog: Arc<CatalogSnapshot>) -> Found {
        let runnable = Runnable {
            source,
            required: Vec::new(),
            strict_quotes: true,
            strict_returns: true,
            declarations: Vec::new(),
            functions: vec![EVAL_FUNCTION.to_owned()],
        };
        Found {
            runnable: Arc::new(runnable),
            catalog,
            canary_version: 0,
            terms: Terms::default(),
        }
    }

    /// Describes the called function for the governor. Functions that the library does not export
    /// share one name, since clients could make up any number of names.
    pub fn called<'a>(
        &'a self,
        function: &'a str,
        principal: Principal<'a>,
        key: &'a [u8],
    ) -> Called<'a> {
        let source = &self.runnable.source;
        let function = if self.runnable.exports(function) {
            function
        } else {
            "other"
        };
        Called {
            principal,
            library: &source.name,
            version: source.version,
            function,
            user: principal.payer(cirrus_proto::routing::routing_key(key)),
            terms: self.terms,
        }
    }
}
