//! A router that can list its routes, so that a test finds every one of them, and the API's
//! description has them all.

use axum::Router;
use axum::handler::Handler;
use axum::middleware::from_fn;
use axum::routing::{self, MethodRouter};

use super::conditions::untagged;
use super::openapi::Operation;

/// Routes whose handlers get the state `S`.
pub struct Routes<S> {
    router: Router<S>,
    listed: Vec<Route>,
}

struct Route {
    method: &'static str,
    path: &'static str,
    /// What the API's description says about the route, if it is a part of the API.
    operation: Option<Operation>,
}

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Self {
        Routes {
            router: Router::new(),
            listed: Vec::new(),
        }
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    fn add(mut self, method: &'static str, path: &'static str, handler: MethodRouter<S>) -> Self {
        self.listed.push(Route {
            method,
            path,
            operation: None,
        });
        Routes {
            router: self.router.route(path, handler),
            listed: self.listed,
        }
    }

    /// The handler also answers HEAD.
    pub fn get<T: 'static>(self, path: &'static str, handler: impl Handler<T, S>) -> Self {
        self.add("GET", path, routing::get(handler))
    }

    /// Like [`Routes::get`], for an answer that has no entity tag.
    pub(crate) fn get_untagged<T: 'static>(
        self,
        path: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        self.add(
            "GET",
            path,
            routing::get(handler).route_layer(from_fn(untagged)),
        )
    }

    pub(crate) fn put<T: 'static>(self, path: &'static str, handler: impl Handler<T, S>) -> Self {
        self.add("PUT", path, routing::put(handler))
    }

    /// Adds a handler for POST.
    pub fn post<T: 'static>(self, path: &'static str, handler: impl Handler<T, S>) -> Self {
        self.add("POST", path, routing::post(handler))
    }

    pub(crate) fn delete<T: 'static>(
        self,
        path: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        self.add("DELETE", path, routing::delete(handler))
    }

    /// Returns the method and the path of each route.
    pub fn list(self) -> Vec<(&'static str, &'static str)> {
        self.listed
            .into_iter()
            .map(|route| (route.method, route.path))
            .collect()
    }

    /// Describes the route that was added last.
    pub(super) fn is(mut self, operation: Operation) -> Self {
        if let Some(route) = self.listed.last_mut() {
            route.operation = Some(operation);
        }
        self
    }

    /// Returns the method, the path and the description of each route that has one.
    pub(super) fn operations(&self) -> impl Iterator<Item = (&str, &str, &Operation)> {
        self.listed
            .iter()
            .filter_map(|route| Some((route.method, route.path, route.operation.as_ref()?)))
    }

    /// Returns a router that serves the routes.
    pub fn into_router(self) -> Router<S> {
        self.router
    }
}
