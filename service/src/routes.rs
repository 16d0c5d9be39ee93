//! The table of a service: what is served, and which rule stands before it.

use axum::extract::Request;
use axum::handler::Handler;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Router};
use http::Method;

use crate::audit::audited;
use crate::context::Gate;
use crate::error::Error;

/// One line of the table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The method. `GET` answers `HEAD` too.
    pub method: Method,
    /// The path, as `/v3/users/{id}`.
    pub path: &'static str,
    /// The rule of the policy that stands before it; none if nobody is asked who they are.
    pub rule: Option<&'static str>,
}

/// The path as it came, if a service has put it right before it looked for a route.
#[derive(Clone, Debug)]
pub struct AskedPath(pub String);

/// Routes with their rules. A route cannot be made without saying who may use it.
pub struct Routes<S> {
    table: Vec<Route>,
    router: Router<S>,
}

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Routes<S> {
        Routes::new()
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// None.
    pub fn new() -> Routes<S> {
        Routes { table: Vec::new(), router: Router::new() }
    }

    /// Reads.
    pub fn get<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::GET, path, rule, handler)
    }

    /// Asks whether there is such a thing.
    pub fn head<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::HEAD, path, rule, handler)
    }

    /// Makes something, or acts.
    pub fn post<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::POST, path, rule, handler)
    }

    /// Puts something in its place.
    pub fn put<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::PUT, path, rule, handler)
    }

    /// Changes some attributes.
    pub fn patch<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::PATCH, path, rule, handler)
    }

    /// Takes away.
    pub fn delete<H: Handler<T, S>, T: 'static>(
        self,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        self.ruled(Method::DELETE, path, rule, handler)
    }

    /// Serves everybody: discovery, and what gives tokens out.
    pub fn open<H: Handler<T, S>, T: 'static>(
        mut self,
        method: Method,
        path: &'static str,
        handler: H,
    ) -> Self {
        let route = Route { method, path, rule: None };
        self.router = self.router.route(path, audited(&route, on(filter(&route.method), handler)));
        self.table.push(route);
        self
    }

    /// All of both.
    pub fn and(mut self, other: Routes<S>) -> Self {
        self.table.extend(other.table);
        self.router = self.router.merge(other.router);
        self
    }

    /// The table, for documentation and for the test that tries every route.
    pub fn table(&self) -> &[Route] {
        &self.table
    }

    /// Serves them; `gate` decides who comes in.
    pub fn into_router(self, state: S, gate: Gate) -> Router {
        self.router
            .fallback(async || Error::NoRoute)
            .method_not_allowed_fallback(async || Error::MethodNotAllowed)
            .layer(Extension(gate))
            .with_state(state)
    }

    fn ruled<H: Handler<T, S>, T: 'static>(
        mut self,
        method: Method,
        path: &'static str,
        rule: &'static str,
        handler: H,
    ) -> Self {
        let route = Route { method, path, rule: Some(rule) };
        self.router =
            self.router.route(path, audited(&route, guarded(rule, on(filter(&route.method), handler))));
        self.table.push(route);
        self
    }
}

/// Apart from [`Routes::ruled`], so that it is not compiled again for each handler.
fn guarded<S: Clone + Send + Sync + 'static>(rule: &'static str, route: MethodRouter<S>) -> MethodRouter<S> {
    route.route_layer(middleware::from_fn(move |request: Request, next: Next| guard(rule, request, next)))
}

fn filter(method: &Method) -> MethodFilter {
    MethodFilter::try_from(method.clone()).unwrap_or(MethodFilter::TRACE)
}

async fn guard(rule: &'static str, mut request: Request, next: Next) -> Response {
    let Some(gate) = request.extensions().get::<Gate>().cloned() else {
        return Error::internal("missing authorization middleware").into_response();
    };
    // Access rules name the path that the client asked for.
    let asked = request.extensions().get::<AskedPath>();
    let call = (request.method(), asked.map_or(request.uri().path(), |asked| &asked.0));
    let context = match gate.admit(rule, call, request.headers()).await {
        Ok(context) => context,
        Err(error) => return error.into_response(),
    };
    kodiak_listener::access::set_user(&context.asker().user.id);
    let asked = context.clone();
    request.extensions_mut().insert(context);
    let response = next.run(request).await;
    if response.status().is_success() && !asked.decided() {
        return Error::internal(format!("the handler did not check policy rule {rule}")).into_response();
    }
    response
}
