//! Generates what `src/rpc.rs` knows about the methods of the public API.

use std::error::Error;
use std::fmt::Write as _;

use protox::prost_reflect::DescriptorPool;

use crate::rust_path;

/// Generates an implementation of `Rpc` for each public request, and the macro `with_rpcs`.
pub(crate) fn generate(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut code = String::new();
    let mut unary = String::new();
    let mut streaming = String::new();
    for service in pool.services() {
        if service.package_name() != "cirrus.v1" {
            continue;
        }
        for method in service.methods() {
            let name = format!("{}/{}", service.name(), method.name());
            let request = rust_path(&method.input())?;
            let response = rust_path(&method.output())?;
            writeln!(
                code,
                r#"impl Rpc for {request} {{
                    type Response = {response};
                    const NAME: &'static str = "{name}";
                    const PATH: &'static str = "/cirrus.v1.{name}";
                }}"#
            )?;

            if method.is_client_streaming() {
                continue;
            }
            if method.is_server_streaming() {
                write!(streaming, "${request},")?;
            } else {
                write!(unary, "${request},")?;
            }
        }
    }

    writeln!(
        code,
        "/// Calls a macro with the request types of all public methods that take one message:
        /// `unary: [A, B,], streaming: [C, D,]`.
        #[macro_export]
        macro_rules! with_rpcs {{
            ($callback:ident) => {{ $callback!(unary: [{unary}], streaming: [{streaming}]) }};
        }}"
    )?;
    Ok(code)
}
