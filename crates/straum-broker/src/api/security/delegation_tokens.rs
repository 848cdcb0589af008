//! The delegation token APIs (KIP-48). They fail as on a Kafka broker without a
//! `delegation.token.secret.key`.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse, DescribeDelegationTokenRequest,
    DescribeDelegationTokenResponse, ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};

use crate::api::call::{ApiCall, CloseConnection};
use crate::metadata::clients::ANONYMOUS;

fn error_code(call: &ApiCall) -> i16 {
    if call.context.client.principal == ANONYMOUS {
        ResponseError::DelegationTokenRequestNotAllowed.code()
    } else {
        ResponseError::DelegationTokenAuthDisabled.code()
    }
}

pub(crate) async fn create(
    call: ApiCall,
    _: CreateDelegationTokenRequest,
) -> Result<CreateDelegationTokenResponse, CloseConnection> {
    Ok(CreateDelegationTokenResponse::default().with_error_code(error_code(&call)))
}

pub(crate) async fn renew(
    call: ApiCall,
    _: RenewDelegationTokenRequest,
) -> Result<RenewDelegationTokenResponse, CloseConnection> {
    Ok(RenewDelegationTokenResponse::default().with_error_code(error_code(&call)))
}

pub(crate) async fn expire(
    call: ApiCall,
    _: ExpireDelegationTokenRequest,
) -> Result<ExpireDelegationTokenResponse, CloseConnection> {
    Ok(ExpireDelegationTokenResponse::default().with_error_code(error_code(&call)))
}

pub(crate) async fn describe(
    call: ApiCall,
    _: DescribeDelegationTokenRequest,
) -> Result<DescribeDelegationTokenResponse, CloseConnection> {
    Ok(DescribeDelegationTokenResponse::default().with_error_code(error_code(&call)))
}
