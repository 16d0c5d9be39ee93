#!/bin/sh
# Identity by hand: all that the `openstack` client does with it, by an administrator and by those whom they let in.
#
# `make clients` runs it. Against a cloud of your own, in which there is no domain `acme`: . openrc && tests/clients/identity.sh
# shellcheck disable=SC2086,SC2317 # lists are split on purpose; functions are called by others
set -euf
here=$(cd "$(dirname "$0")" && pwd)
cd "$(mktemp -d)"

fail() {
    echo "$1" >&2
    exit 1
}
# is WORDS COMMAND…: that is what it prints, in this order.
is() {
    expected=$1 && shift
    printed=$("$@") || fail "$*: $printed"
    [ "$(echo $printed)" = "$expected" ] || fail "$* says '$printed', not '$expected'"
}
# refused WORD COMMAND…: it fails and says so.
refused() {
    expected=$1 && shift
    ! printed=$("$@" 2>&1) || fail "$* is not refused: $printed"
    case $printed in *"$expected"*) ;; *) fail "$*: '$printed' does not say $expected" ;; esac
}
nobody() {
    env -u OS_USERNAME -u OS_PASSWORD -u OS_PROJECT_NAME -u OS_USER_DOMAIN_ID -u OS_PROJECT_DOMAIN_ID "$@"
}
# as USER PASSWORD [VARIABLES] COMMAND…: as one of acme's, in no project.
as() {
    user=$1 password=$2 && shift 2
    nobody env OS_USERNAME=$user OS_PASSWORD=$password OS_USER_DOMAIN_NAME=acme "$@"
}
in_lab='OS_PROJECT_NAME=lab OS_PROJECT_DOMAIN_NAME=acme'
id='-f value -c id'
names='-f value -c Name --sort-column Name'

# Domains, and projects below each other.
openstack domain create --description 'Acme Ltd' acme
openstack domain set --description 'Acme Inc' acme
is 'Acme Inc' openstack domain show acme -f value -c description
research=$(openstack project create --domain acme research $id)
lab=$(openstack project create --domain acme --parent research --tag quiet lab $id)
is "$research" openstack project show $lab -f value -c parent_id
is lab openstack project list --parent $research $names
is lab openstack project list --domain acme --tags quiet $names
openstack project set --description 'Where things burn' --tag hot $lab
is 'Where things burn' openstack project show --domain acme lab -f value -c description
refused 'not a leaf' openstack project delete $research
refused 409 openstack project create --domain acme lab

# Users and groups.
ada=$(openstack user create --domain acme --password first --email ada@example.org ada $id)
bob=$(openstack user create --domain acme --password secret bob $id)
eve=$(openstack user create --domain acme --password secret --disable eve $id)
operators=$(openstack group create --domain acme operators $id)
openstack group set --domain acme --description 'Who keep things running' operators
openstack group add user --group-domain acme --user-domain acme operators ada bob
openstack group contains user --group-domain acme --user-domain acme operators ada
openstack group remove user --group-domain acme --user-domain acme operators ada
is bob openstack user list --group $operators $names
is operators openstack group list --user-domain acme --user bob $names
refused 401 as eve secret openstack token issue
openstack user set --enable --email eve@example.org $eve
as eve secret openstack token issue
is 'ada bob eve' openstack user list --domain acme $names

# Roles: of a user in a project, of a group in a domain, of all projects of a domain and of those below a project.
openstack role add --user $ada --project $lab member
openstack role add --group-domain acme --group operators --domain acme reader
openstack role add --inherited --user $eve --domain acme reader
openstack role add --inherited --user $ada --project $research manager
assigned='openstack role assignment list --names -f value --sort-column Role'
is 'manager member' $assigned --user $ada -c Role
is 'manager member reader' $assigned --effective --user $ada --project $lab -c Role
is 'reader' $assigned --effective --user $bob --domain acme -c Role
is 'reader' $assigned --effective --user $eve --project $lab -c Role
is '' $assigned --effective --user $eve --domain acme -c Role
as eve secret env $in_lab openstack token issue
refused 401 as eve secret env OS_DOMAIN_NAME=acme openstack token issue

# A role that implies another one, and one that only this domain has: by itself that is worth nothing elsewhere.
openstack role create auditor
openstack implied role create --implied-role reader auditor
openstack role add --user $bob --project $lab auditor
is 'auditor reader' $assigned --effective --user $bob --project $lab -c Role
openstack implied role delete --implied-role reader auditor
is auditor $assigned --effective --user $bob --project $lab -c Role
openstack role remove --user $bob --project $lab auditor
openstack role create --domain acme --description 'May burn things' chemist
is chemist openstack role list --domain acme $names
openstack role add --user $bob --project $lab --role-domain acme chemist
is chemist@acme $assigned --user $bob --project $lab -c Role
refused 401 as bob secret env $in_lab openstack token issue
openstack role remove --user $bob --project $lab --role-domain acme chemist

# Tokens: for nothing yet, for a project, a domain, the whole system; for a while, or until they are revoked.
refused 'No recognized column' as ada first openstack token issue -f value -c project_id
is "$lab" as ada first env $in_lab openstack token issue -f value -c project_id
is "$(openstack domain show acme $id)" as bob secret env OS_DOMAIN_NAME=acme openstack token issue -f value -c domain_id
refused 403 as ada first env $in_lab openstack user list
openstack role add --user $ada --system all reader
is 'ada bob eve' as ada first env OS_SYSTEM_SCOPE=all openstack user list --domain acme $names
refused 403 as ada first env OS_SYSTEM_SCOPE=all openstack user delete $bob
openstack role remove --user $ada --system all reader
refused 401 as ada first env OS_SYSTEM_SCOPE=all openstack token issue
token=$(as ada first env $in_lab openstack token issue $id)
by_token="env OS_AUTH_TYPE=v3token OS_TOKEN=$token $in_lab"
is lab nobody $by_token openstack project list --my-projects $names
openstack token revoke $token
refused 404 nobody $by_token openstack token issue

# Passwords.
as ada first openstack user password set --original-password first --password second
refused 401 as ada first openstack token issue
openstack user set --enable-lock-password $bob
refused 400 as bob secret openstack user password set --original-password secret --password other

# A second factor, which a phone shows.
seed=JBSWY3DPEHPK3PXPJBSWY3DPEHPK3PXP
openstack credential create --type totp $eve $seed
openstack user set --enable-multi-factor-auth --multi-factor-auth-rule password,totp $eve
refused 'totp' as eve secret openstack token issue
cat >clouds.yaml <<END
clouds:
  phone:
    auth_type: v3multifactor
    auth_methods: [v3password, v3totp]
    auth: {auth_url: "$OS_AUTH_URL", username: eve, user_domain_name: acme, password: secret, passcode: "$(python3 "$here/passcode.py" $seed)"}
END
is "$eve" nobody env OS_CLIENT_CONFIG_FILE=clouds.yaml openstack --os-cloud phone token issue -f value -c user_id

# Programs: with some of a user's roles, for some calls only.
member=$(openstack role show member $id)
reader=$(openstack role show reader $id)
rules='[{"service":"identity","method":"GET","path":"/v3/auth/projects"}]'
as_ada="as ada second env $in_lab"
builds=$($as_ada openstack application credential create --secret building --role $reader --expiration 2100-01-01T00:00:00 builds $id)
looks=$($as_ada openstack application credential create --secret looking --access-rules "$rules" looks $id)
is 'builds looks' $as_ada openstack application credential list $names
is builds $as_ada openstack application credential show $builds -f value -c Name
program='nobody env OS_AUTH_TYPE=v3applicationcredential'
is "$lab" $program OS_APPLICATION_CREDENTIAL_ID=$builds OS_APPLICATION_CREDENTIAL_SECRET=building openstack token issue -f value -c project_id
refused 403 $program OS_APPLICATION_CREDENTIAL_ID=$builds OS_APPLICATION_CREDENTIAL_SECRET=building openstack application credential create more
looking="$program OS_APPLICATION_CREDENTIAL_ID=$looks OS_APPLICATION_CREDENTIAL_SECRET=looking"
refused 401 $looking openstack project show $lab
rule=$($as_ada openstack access rule list -f value -c ID)
is /v3/auth/projects $as_ada openstack access rule show $rule -f value -c path
$as_ada openstack application credential delete $looks
refused 'HTTP 40' $looking openstack token issue
$as_ada openstack access rule delete $rule

# Trusts: Bob acts as Ada, with one of her roles.
trust=$($as_ada openstack trust create --impersonate --project $lab --role $member $ada $bob $id)
is "$ada" as bob secret env OS_TRUST_ID=$trust openstack token issue -f value -c user_id
is "$trust" openstack trust list --trustor $ada -f value -c ID
is True $as_ada openstack trust show $trust -f value -c is_impersonation
$as_ada openstack trust delete $trust
refused 'HTTP 40' as bob secret env OS_TRUST_ID=$trust openstack token issue

# OAuth 1.0a: a program asks for the project, Ada says yes, and it acts as her.
eval "$(openstack consumer create --description 'A robot' -f shell --prefix consumer_)"
openstack consumer set --description 'A better robot' $consumer_id
is 'A better robot' openstack consumer show $consumer_id -f value -c description
is "$consumer_id" openstack consumer list -f value -c ID
consumer="--consumer-key $consumer_id --consumer-secret $consumer_secret"
eval "$(openstack request token create $consumer --project $lab -f shell --prefix request_)"
verifier=$($as_ada openstack request token authorize --request-key $request_key --role member -f value -c oauth_verifier)
request="--request-key $request_key --request-secret $request_secret"
refused 401 openstack access token create $consumer $request --verifier guessed
eval "$(openstack access token create $consumer $request --verifier $verifier -f shell --prefix access_)"
robot="env OS_AUTH_TYPE=v3oauth1 OS_CONSUMER_KEY=$consumer_id OS_CONSUMER_SECRET=$consumer_secret OS_ACCESS_KEY=$access_key"
is "$ada" nobody $robot OS_ACCESS_SECRET=$access_secret openstack token issue -f value -c user_id
refused 401 nobody $robot OS_ACCESS_SECRET=guessed openstack token issue
openstack consumer delete $consumer_id
refused 401 nobody $robot OS_ACCESS_SECRET=$access_secret openstack token issue

# Credentials of other kinds. With those of EC2 `aws` signs.
access=$($as_ada openstack ec2 credentials create -f value -c access)
is "$access" $as_ada openstack ec2 credentials list -f value -c Access
is "$lab" $as_ada openstack ec2 credentials show $access -f value -c project_id
$as_ada openstack ec2 credentials delete $access
cert=$(openstack credential create --type cert --project $lab $ada 'a certificate' $id)
openstack credential set --type cert --user $ada --data 'a newer one' $cert
is 'a newer one' openstack credential show $cert -f value -c blob
is "$cert" openstack credential list --user $ada -f value -c ID
openstack credential delete $cert

# The catalog: regions, services and endpoints; which projects see which.
openstack region create --description 'Far away' north
openstack region create --parent-region north --description 'Farther' north-pole
openstack region set --description 'Quite far away' north
is 'Quite far away' openstack region show north -f value -c description
weather=$(openstack service create --name forecast weather $id)
openstack service set --description 'Rain, mostly' $weather
is forecast openstack service show weather -f value -c name
endpoint=$(openstack endpoint create --region north weather public 'http://weather.example.org/%(project_id)s' $id)
openstack endpoint set --url 'http://weather.example.org/v2/%(project_id)s' $endpoint
is "$endpoint" openstack endpoint list --service weather --region north -f value -c ID
case $($as_ada openstack catalog show weather -f value -c endpoints) in
*"http://weather.example.org/v2/$lab"*) ;;
*) fail 'the catalog does not have the endpoint for the project' ;;
esac
refused 'ndpoint' openstack region delete north
openstack endpoint add project $endpoint $lab
is "$endpoint" openstack endpoint list --project $lab -f value -c ID
is weather $as_ada openstack catalog show weather -f value -c type
openstack endpoint remove project $endpoint $lab
echo '{"interface": "public", "region_id": "north"}' >filters
group=$(openstack endpoint group create northern filters $id)
openstack endpoint group set --description 'In the north' $group
openstack endpoint group add project $group $lab
is northern openstack endpoint group list --project $lab -f value -c Name
is weather $as_ada openstack catalog show weather -f value -c type
openstack endpoint group remove project $group $lab
openstack endpoint group delete $group

# Limits, which services heed: for all, and for one project.
registered=$(openstack registered limit create --service weather --region north --default-limit 10 storms $id)
openstack registered limit set --default-limit 20 $registered
is 20 openstack registered limit show $registered -f value -c default_limit
limit=$(openstack limit create --project $lab --service weather --region north --resource-limit 5 storms $id)
openstack limit set --resource-limit 6 $limit
is 6 openstack limit show $limit -f value -c resource_limit
is storms $as_ada openstack limit list -f value -c 'Resource Name'
openstack limit delete $limit
openstack registered limit delete $registered

# Policies of services, which are only kept here.
echo '{"burn": "role:chemist"}' >rules
policy=$(openstack policy create --type application/json rules $id)
is "$policy" openstack policy list -f value -c ID
openstack policy delete $policy

# A domain's manager runs that domain, and sees no other.
boss=$(openstack user create --domain acme --password secret boss $id)
openstack role add --user $boss --domain acme manager
manage='as boss secret env OS_DOMAIN_NAME=acme openstack'
is acme $manage domain list $names
$manage user create --domain acme --password first hire
$manage project create --domain acme workshop
$manage group create --domain acme crew
$manage group add user crew hire
$manage role add --user hire --project workshop member
is hire@acme $manage role assignment list --names --project workshop -f value -c User
$manage user set --password second hire
# The client does not report that this is refused.
$manage role add --user hire --project workshop admin || true
is member $manage role assignment list --names --project workshop -f value -c Role
openstack role add --user-domain acme --user hire --domain acme admin
refused 'cannot grant' $manage user set --password third hire
$manage project delete workshop

# What is gone takes with it what it had.
openstack endpoint delete $endpoint
openstack service delete weather
openstack region delete north-pole north
openstack role delete auditor
token=$($as_ada openstack token issue $id)
refused 'disable it first' openstack domain delete acme
openstack domain set --disable acme
refused 401 $as_ada openstack token issue
openstack domain delete acme
refused 'ound' openstack user show $ada
refused 'ound' openstack project show $lab
