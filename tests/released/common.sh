# What the scripts check and snapshot share.
# shellcheck shell=bash disable=SC2034 # They read the variables.
kit=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
database=released_$$

on_postgresql() { psql -qX -v ON_ERROR_STOP=1 -h 127.0.0.1 -U postgres "$@"; }
on_mariadb() { mariadb -h 127.0.0.1 -u root "$@"; }

clean() {
  rm -rf "$work"
  on_postgresql -c "DROP DATABASE IF EXISTS $database" 2>/dev/null
  on_mariadb -e "DROP DATABASE IF EXISTS $database" 2>/dev/null
}
trap clean EXIT
trap 'exit 143' TERM INT

# Set the program, its settings and its apps for a name of the form COMMIT or COMMIT-PROGRAM.
choose_program() {
  program=promise
  [[ $1 != *-* ]] || program=${1#*-}
  export DJANGO_SETTINGS_MODULE=${program}_settings
  case $program in
    promise | calls) apps=(shop) DJANGO_SETTINGS_MODULE=settings ;;
    deliveries | recurring | locks | durable | outcomes | steps | recovery | received | sources | states | replies | blocked) apps=(shop crm) ;;
    quotas) apps=(shop crm courier) ;;
    *) apps=(shop crm clinic) ;;
  esac
}

# Point DATABASE_URL at an empty database of this vendor.
create_database() {
  case $1 in
    sqlite3)
      export DATABASE_URL=sqlite:///$work/db.sqlite3
      rm -f "$work"/db.sqlite3*
      ;;
    postgresql)
      export DATABASE_URL=postgres://postgres@127.0.0.1/$database
      on_postgresql -c "DROP DATABASE IF EXISTS $database" -c "CREATE DATABASE $database"
      ;;
    mariadb)
      # With TLS, PyMySQL reads all of the system's certificates for each connection.
      export DATABASE_URL=mysql://root@127.0.0.1/$database?ssl_disabled=1
      on_mariadb -e "DROP DATABASE IF EXISTS $database; CREATE DATABASE $database CHARACTER SET utf8mb4"
      ;;
    *) echo "$1 is not sqlite3, postgresql or mariadb." >&2 && false ;;
  esac
}
