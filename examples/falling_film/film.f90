! Flatten the waves on a falling liquid film with five jets. Shkadov's model, for the height h and the flow rate q:
!
!   h_t = -q_x        q_t = -(6/5) (q^2/h)_x + (h (1 + h_xxx) - q/h^2) / (5 delta) - jets
!
!   gala-mpi train --env-command build/film/film --total-steps 200k
!
! Noise at the inlet grows into waves. The policy reads q at 10 points upstream of each jet, and pays for (h - 1)^2
! downstream of it. The parameters are those of the case `shkadov` in the beacon benchmark (github.com/jviquerat/beacon).
!
! Arguments: the strength of the jets (`film 0` is the uncontrolled film), and the seed of the developed flow that all
! episodes start from. Both are 1 by default. A third names a file, which gets a line of heights after each step.
! With the word `agents` before them, each jet is an agent that has its own sensors and pays its own cost.
program falling_film
  use, intrinsic :: iso_c_binding, only: dp => c_double, int64 => c_int64_t
  use gala_solver
  implicit none

  real(dp), parameter :: dx = 0.2_dp, dt = 0.001_dp, delta = 0.1_dp, inlet_noise = 5e-4_dp, peak = 5, highest = 25
  ! In grid points. The inlet is point 0, and the outlet point n.
  integer, parameter :: n = 1099, first_jet = 750, pitch = 50, half_width = 10, sensor_gap = 5
  integer, parameter :: jets = 5, substeps = 50, ramp_substeps = 20, episode_steps = 400, spin_up_steps = 4000
  real(dp), parameter :: off(jets) = 0
  real(dp), dimension(0:n) :: h, q, developed_h, developed_q
  real(dp) :: h_rate(n - 1), q_rate(n - 1), action(jets), amplitudes(jets), strength
  integer(int64) :: random_state
  integer :: seed, steps, flow, profiles, skipped
  character(4096) :: profiles_file
  character(8) :: first_word
  logical :: developed = .false., has_rates, has_agents

  call get_command_argument(1, first_word)
  has_agents = first_word == "agents"
  skipped = merge(1, 0, has_agents)
  strength = argument(1)
  flow = nint(argument(2))
  call get_command_argument(skipped + 3, profiles_file)
  if (profiles_file /= "") open (newunit=profiles, file=profiles_file, status="replace", action="write")
  call gala_connect()
  if (has_agents) then
    call gala_declare_agents(jets)
    call gala_declare(pitch/sensor_gap, low=[-1.0_dp], high=[1.0_dp])
  else
    call gala_declare(jets*pitch/sensor_gap, low=off - 1, high=off + 1)
  end if
  do
    select case (gala_wait(action, seed))
    case (GALA_RESET)
      call begin_episode()
    case (GALA_STEP)
      call take_step(strength*peak*action)
      if (profiles_file /= "") write (profiles, "(*(es12.4))") h
    case default
      exit
    end select
    call answer()
  end do
  call gala_close()

contains

  real(dp) function argument(place)
    integer, intent(in) :: place
    character(64) :: text
    integer :: status

    argument = 1
    if (command_argument_count() < skipped + place) return
    call get_command_argument(skipped + place, text)
    read (text, *, iostat=status) argument
    if (status /= 0) error stop "usage: film [agents] [strength of the jets] [seed of the developed flow] [file]"
  end function

  subroutine answer()
    real(dp) :: sensors(jets*pitch/sensor_gap), squares(jets*pitch), cost

    ! A NaN fails these comparisons too.
    if (all(abs(h) <= highest .and. abs(q) <= highest**3)) then
      sensors = q(first_jet - pitch:first_jet + (jets - 1)*pitch - 1:sensor_gap)
      squares = (h(first_jet:first_jet + jets*pitch - 1) - 1)**2
      cost = dx*sum(squares)/(jets*pitch)
      if (has_agents) then
        ! The mean of the agents' costs is the cost of the whole film.
        call gala_rewards(-dx*sum(reshape(squares, [pitch, jets]), 1)/pitch)
        cost = 0
      end if
      call gala_send(sensors, -cost, merge(GALA_TRUNCATED, GALA_RUNNING, steps == episode_steps))
    else
      sensors = 1
      call gala_send(sensors, -1.0_dp, GALA_TERMINATED)
    end if
  end subroutine

  ! The flow develops at the first reset, which a rank's instances compute at the same time.
  subroutine begin_episode()
    integer :: i

    if (.not. developed) then
      developed_h = 1; developed_q = 1
      call restart(flow)
      do i = 1, spin_up_steps
        call take_step(off)
      end do
      developed_h = h; developed_q = q; developed = .true.
    end if
    call restart(seed)
    do i = 1, int(uniform()*(episode_steps + 1))
      call take_step(off)
    end do
    steps = 0
  end subroutine

  subroutine restart(noise_seed)
    integer, intent(in) :: noise_seed

    h = developed_h; q = developed_q
    amplitudes = 0; steps = 0; has_rates = .false.
    random_state = 1 + modulo(noise_seed, 2147483646)
  end subroutine

  ! Lehmer's generator: random_number would give each compiler another flow, with another cost.
  real(dp) function uniform()
    random_state = modulo(48271*random_state, 2147483647_int64)
    uniform = real(random_state, dp)/2147483647
  end function

  subroutine take_step(wanted)
    real(dp), intent(in) :: wanted(jets)
    integer :: i

    do i = 0, substeps - 1
      call advance(amplitudes + (wanted - amplitudes)*min(real(i, dp)/ramp_substeps, 1.0_dp))
    end do
    amplitudes = wanted
    steps = steps + 1
  end subroutine

  ! One step of second-order Adams-Bashforth; the first is Euler's.
  subroutine advance(forces)
    real(dp), intent(in) :: forces(jets)
    integer :: i, jet, centre
    real(dp), parameter :: parabola(*) = [(1 - (real(i, dp)/half_width)**2, i=-half_width, half_width)]
    real(dp) :: inverse(0:n), mass(0:n - 1), momentum(0:n - 1), h_t(n - 1), q_t(n - 1), h_xxx(n - 1)

    h(0) = 1 + inlet_noise*(2*uniform() - 1)
    h(n) = h(n - 1); q(n) = q(n - 1)
    inverse = 1/h
    call upwind(q, mass)
    call upwind(q**2*inverse, momentum)
    h_xxx(:n - 3) = (10*h(1:n - 3) - 3*h(:n - 4) - 12*h(2:n - 2) + 6*h(3:n - 1) - h(4:))*(0.5_dp/dx**3)
    h_xxx(n - 2:) = (h(n) - h(n - 3) + 3*(h(n - 2) - h(n - 1)))/dx**3
    do i = 1, n - 1
      h_t(i) = (mass(i - 1) - mass(i))*(1/dx)
      q_t(i) = (momentum(i - 1) - momentum(i))*(1.2_dp/dx) + (h(i)*(1 + h_xxx(i)) - q(i)*inverse(i)**2)*(0.2_dp/delta)
    end do
    do jet = 1, jets
      centre = first_jet + (jet - 1)*pitch
      q_t(centre - half_width:centre + half_width) = q_t(centre - half_width:centre + half_width) - forces(jet)*parabola
    end do
    if (.not. has_rates) then
      h_rate = h_t; q_rate = q_t; has_rates = .true.
    end if
    do i = 1, n - 1
      h(i) = h(i) + dt/2*(3*h_t(i) - h_rate(i))
      q(i) = q(i) + dt/2*(3*q_t(i) - q_rate(i))
      h_rate(i) = h_t(i); q_rate(i) = q_t(i)
    end do
  end subroutine

  ! The flux half a cell downstream of each point, with the minmod limiter.
  pure subroutine upwind(flux, face)
    real(dp), intent(in) :: flux(0:n)
    real(dp), intent(out) :: face(0:n - 1)
    real(dp) :: behind, ahead
    integer :: i

    face(0) = flux(0)
    do i = 1, n - 1
      behind = flux(i) - flux(i - 1)
      ahead = flux(i + 1) - flux(i)
      face(i) = flux(i) + max(min(behind, ahead), min(max(behind, ahead), 0.0_dp))/2
    end do
  end subroutine
end program
