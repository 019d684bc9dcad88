//! Generates what `src/rpc.rs` knows about the methods of the public API.

use std::error::Error;
use std::fmt::Write as _;

use protox::prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

use crate::rust_path;

/// Generates an implementation of `Rpc` for each public request, and the list `RPCS`.
pub(crate) fn generate(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut code = String::new();
    let mut list = String::new();
    for service in pool.services() {
        if service.package_name() != "cirrus.v1" {
            continue;
        }
        for method in service.methods() {
            let name = format!("{}/{}", service.name(), method.name());
            let request = rust_path(&method.input())?;
            let response = rust_path(&method.output())?;
            let pipeline_fields = pipeline_fields(pool, &method);
            writeln!(
                code,
                r#"impl Rpc for {request} {{
                    type Response = {response};
                    const NAME: &'static str = "{name}";
                    const PATH: &'static str = "/cirrus.v1.{name}";
                    const PIPELINE_FIELDS: Option<PipelineFields> = {pipeline_fields};
                }}"#
            )?;

            let takes_stream = method.is_client_streaming();
            write!(
                list,
                r#"ListedRpc {{ name: "{name}", takes_stream: {takes_stream} }},"#
            )?;
        }
    }

    writeln!(
        code,
        "/// All methods of `cirrus.v1`.
        pub const RPCS: &[ListedRpc] = &[{list}];"
    )?;
    Ok(code)
}

/// Returns the expression for a method's `Rpc::PIPELINE_FIELDS`.
fn pipeline_fields(pool: &DescriptorPool, method: &MethodDescriptor) -> String {
    let number_in = |envelope: &str, message: MessageDescriptor| {
        let envelope = pool.get_message_by_name(envelope)?;
        let mut fields = envelope.fields();
        let field = fields.find(|field| field.kind().as_message() == Some(&message))?;
        Some(field.number())
    };

    let request = number_in("cirrus.v1.PipelineRequest", method.input());
    let response = number_in("cirrus.v1.PipelineResponse", method.output());
    match request.zip(response) {
        Some((request, response)) => {
            format!("Some(PipelineFields {{ request: {request}, response: {response} }})")
        }
        None => "None".to_owned(),
    }
}
