//! `/os-certificates`

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::Call;
use super::view::wrap;
use crate::{Compute, cert};

pub fn routes() -> Routes<Compute> {
    Routes::new().post("/v2.1/os-certificates", "os_compute_api:os-certificates:create", create).get(
        "/v2.1/os-certificates/{id}",
        "os_compute_api:os-certificates:show",
        show,
    )
}

#[derive(Serialize)]
struct CertificateView {
    data: String,
    private_key: Option<String>,
}

async fn create(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.permit_creation()?;
    let issued = cert::issue(&compute, call.project()?, call.user()).await?;
    wrap("certificate", CertificateView { data: issued.certificate, private_key: Some(issued.private_key) })
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    call.permit()?;
    if id != "root" {
        return Err(Error::NotImplemented("Only the root certificate can be retrieved.".into()));
    }
    wrap(
        "certificate",
        CertificateView { data: cert::root(&compute, call.project()?).await?, private_key: None },
    )
}
