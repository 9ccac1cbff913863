// An auth callout service that lets the user ann into the account APP. See
// docs/operating/logins.md.
package main

import (
	"bytes"
	"log"
	"os"

	"github.com/nats-io/jwt/v2"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nkeys"
)

func main() {
	seed := must(os.ReadFile("issuer.nk"))
	issuer := must(nkeys.FromSeed(bytes.TrimSpace(seed)))
	connection := must(nats.Connect(nats.DefaultURL, nats.UserInfo("auth", "change me")))
	must(connection.Subscribe("$SYS.REQ.USER.AUTH", func(message *nats.Msg) {
		response, err := decide(string(message.Data), issuer)
		if err == nil {
			err = message.Respond([]byte(response))
		}
		if err != nil {
			log.Print(err)
		}
	}))
	select {}
}

// decide makes the signed response to a request of the server.
func decide(token string, issuer nkeys.KeyPair) (string, error) {
	request, err := jwt.DecodeAuthorizationRequestClaims(token)
	if err != nil {
		return "", err
	}
	response := jwt.NewAuthorizationResponseClaims(request.UserNkey)
	response.Audience = request.Server.ID

	// A real service asks its directory of users here.
	if login := request.ConnectOptions; login.Username != "ann" || login.Password != "secret" {
		response.Error = "unknown user or wrong password"
		return response.Encode(issuer)
	}
	user := jwt.NewUserClaims(request.UserNkey)
	user.Name, user.Audience = "ann", "APP"
	if response.Jwt, err = user.Encode(issuer); err != nil {
		return "", err
	}
	return response.Encode(issuer)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
