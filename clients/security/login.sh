# How clients log in if SECURITY is ssl, plain, scram-256, scram-512 or oauth. common.sh sources it. Their programs find it in the
# environment: TLS_FILES, SASL_MECHANISM (none with ssl, where the certificate says who it is), SASL_USER, SASL_PASSWORD.
export SECURITY TLS_FILES=$build/security SASL_MECHANISM="" SASL_USER="alice,team=a" SASL_PASSWORD="café "
case $SECURITY in
  ssl) ;;
  plain) SASL_MECHANISM=PLAIN SASL_USER=alice ;; # Apache Kafka's own list of users has no `,` and `=`.
  scram-256 | scram-512) SASL_MECHANISM=SCRAM-SHA-${SECURITY#scram-} ;;
  oauth) SASL_MECHANISM=OAUTHBEARER ;;
  *) echo "SECURITY is one of ssl, plain, scram-256, scram-512, oauth" && exit 2 ;;
esac
[ -n "$(find "$TLS_FILES/token" -mmin -600 2> /dev/null)" ] || "$root/clients/security/certificates" "$TLS_FILES"

# Writes settings for Java, whose files have letters beyond ASCII as \u....: java_settings FILE MECHANISM [USER PASSWORD]
java_settings() {
  local login=org.apache.kafka.common.security
  {
    echo "ssl.truststore.type=PEM"
    echo "ssl.truststore.location=$TLS_FILES/ca.pem"
    if [ -z "$2" ]; then
      echo "security.protocol=SSL"
      echo "ssl.keystore.type=PEM"
      echo "ssl.keystore.location=$TLS_FILES/client.both.pem"
      return
    fi
    echo "security.protocol=SASL_SSL"
    echo "sasl.mechanism=$2"
    case $2 in
      PLAIN) echo "sasl.jaas.config=$login.plain.PlainLoginModule required username=\"$3\" password=\"${4//é/\\u00e9}\";" ;;
      SCRAM*) echo "sasl.jaas.config=$login.scram.ScramLoginModule required username=\"$3\" password=\"${4//é/\\u00e9}\";" ;;
      OAUTHBEARER)
        echo "sasl.jaas.config=$login.oauthbearer.OAuthBearerLoginModule required;"
        echo "sasl.login.callback.handler.class=$login.oauthbearer.OAuthBearerLoginCallbackHandler"
        echo "sasl.oauthbearer.token.endpoint.url=file://$TLS_FILES/token"
        ;;
    esac
  } > "$TLS_FILES/$1"
}
java_settings client.properties "$SASL_MECHANISM" "$SASL_USER" "$SASL_PASSWORD"
java_settings admin.properties "${SASL_MECHANISM:+PLAIN}" admin admin-secret
java_login=(-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls="file://$TLS_FILES/token,file://$TLS_FILES/keys.json")

export KCAT_CONFIG=$TLS_FILES/kcat.conf
{
  echo "ssl.ca.location=$TLS_FILES/ca.pem"
  if [ "$SECURITY" = ssl ]; then
    printf '%s\n' security.protocol=ssl ssl.certificate.location="$TLS_FILES/client.pem" ssl.key.location="$TLS_FILES/client.key"
  else
    printf '%s\n' security.protocol=sasl_ssl sasl.mechanisms="$SASL_MECHANISM" sasl.username="$SASL_USER"
  fi
} > "$KCAT_CONFIG"

tls="--tls-certificate $TLS_FILES/server.pem --tls-key $TLS_FILES/server.key"
if [ "$SECURITY" = ssl ]; then
  listener="SSL://127.0.0.1:PORT $tls --tls-client-ca $TLS_FILES/ca.pem"
else
  (umask 077 && echo admin:admin-secret > "$TLS_FILES/users")
  listener="SASL_SSL://127.0.0.1:PORT $tls --users $TLS_FILES/users --super-user admin"
  listener+=" --oauth-keys $TLS_FILES/keys.json --oauth-issuer authority --oauth-audience broker"
fi
broker=${BROKER:-$root/target/release/straum --data-dir DIR --listen $listener}

# Makes the user with Apache Kafka's own tool: create_user MECHANISM
create_user() {
  install_client kafka
  echo "$1=iterations=4096,password=${SASL_PASSWORD//é/\\u00e9}" > "$TLS_FILES/password"
  tool ConfigCommand "$bootstrap" --command-config "$TLS_FILES/admin.properties" --alter --entity-type users \
    --entity-name "$SASL_USER" --add-config-file "$TLS_FILES/password"
}
