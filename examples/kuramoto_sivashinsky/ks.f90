! Damp the chaos of the Kuramoto-Sivashinsky equation, u_t + u u_x + u_xx + u_xxxx = f, on a ring of length 22.
!
!   cmake -S examples/kuramoto_sivashinsky -B build/ks -DGalaSolver_DIR="$(gala-mpi --solver-dir)"
!   cmake --build build/ks
!   mpirun -n 2 gala-mpi train --env-command build/ks/ks --simulators 1 --algorithm ppo --total-steps 10000 --gamma 0.8
!   mpirun -n 2 gala-mpi train --algorithm ppo --total-steps 10000 --gamma 0.8 : -n 4 build/ks/ks_mpi
!
! The policy reads u at 8 sensors, and sets the amplitudes of 8 Gaussian jets whose net flux is removed. The reward is
! minus the root mean square of u. An argument scales the jets: `ks 0` is the uncontrolled system.
!
! Fourier collocation in space, and a two-step exponential integrator in time. Each rank advances its part of the grid.
program kuramoto_sivashinsky
  use, intrinsic :: iso_c_binding, only: dp => c_double, c_int
  use gala_solver
  implicit none

  interface
    subroutine team_connect(rank, ranks) bind(c)
      import
      integer(c_int), intent(out) :: rank, ranks
    end subroutine
    subroutine team_sum(values, count) bind(c)
      import
      real(dp), intent(inout) :: values(*)
      integer(c_int), value :: count
    end subroutine
    subroutine team_finalize() bind(c)
    end subroutine
  end interface

  integer, parameter :: points = 48, jets = 8, episode_steps = 100, substeps = 4, spin_up_substeps = 800
  real(dp), parameter :: pi = acos(-1.0_dp), length = 22, dt = 0.125_dp, jet_width = 1
  ! Column i gives u(i) after dt: from u, from the force, from u**2, and from the last change of u**2.
  real(dp), dimension(points, points) :: linear, forced, advected, corrected
  real(dp) :: u(points), squares_before(points), jet_shapes(points, jets), action(jets)
  integer :: rank, ranks, seed, steps

  call team_connect(rank, ranks)
  call make_operators()
  call make_jets(strength())
  call gala_declare(jets, low=spread(-1.0_dp, 1, jets), high=spread(1.0_dp, 1, jets))
  do
    select case (gala_wait(action, seed))
    case (GALA_RESET)
      call begin_episode()
    case (GALA_STEP)
      call take_step()
    case default
      exit
    end select
    call gala_send(u(1::points/jets), -sqrt(sum(u**2)/points), merge(GALA_TRUNCATED, GALA_RUNNING, steps == episode_steps))
  end do
  call gala_close()
  call team_finalize()

contains

  real(dp) function strength()
    character(64) :: text
    integer :: status

    strength = 1
    if (command_argument_count() == 0) return
    call get_command_argument(1, text)
    read (text, *, iostat=status) strength
    if (status /= 0) error stop "usage: ks [strength of the jets]"
  end function

  ! Without mode 0 the mean of u stays 0. Without the upper third, u**2 has no aliases.
  subroutine make_operators()
    real(dp) :: k, z, phi1, phi2, angle(points)
    integer :: mode, i, j

    linear = 0; forced = 0; advected = 0; corrected = 0
    do mode = 1, points/3 - 1
      k = 2*pi*mode/length
      z = (k**2 - k**4)*dt
      phi1 = (exp(z) - 1)/z
      phi2 = (phi1 - 1)/z
      do i = 1, points
        angle = [(2*pi*mode*(i - j)/points, j=1, points)]
        linear(:, i) = linear(:, i) + 2*exp(z)*cos(angle)/points
        forced(:, i) = forced(:, i) + 2*dt*phi1*cos(angle)/points
        advected(:, i) = advected(:, i) + dt*phi1*k*sin(angle)/points
        corrected(:, i) = corrected(:, i) + dt*phi2*k*sin(angle)/points
      end do
    end do
  end subroutine

  subroutine make_jets(scale)
    real(dp), intent(in) :: scale
    real(dp) :: distance(points)
    integer :: i, jet

    distance = [(min(i, points - i)*length/points, i=0, points - 1)]
    do jet = 1, jets
      jet_shapes(:, jet) = cshift(0.5_dp*scale*exp(-(distance/jet_width)**2/2), -(jet - 1)*points/jets)
    end do
  end subroutine

  ! Noise grows into developed chaos. Every rank computes all of this, which saves 800 messages.
  subroutine begin_episode()
    integer :: words, i

    call random_seed(size=words)
    call random_seed(put=[(ieor(seed, 7919*i), i=1, words)])
    call random_number(u)
    u = u - 0.5_dp
    squares_before = u**2
    do i = 1, spin_up_substeps
      call advance(spread(0.0_dp, 1, points), 1, points)
    end do
    steps = 0
  end subroutine

  subroutine take_step()
    real(dp) :: push(points)
    integer :: i

    push = matmul(matmul(jet_shapes, action), forced)
    do i = 1, substeps
      call advance(push, rank*points/ranks + 1, (rank + 1)*points/ranks)
      call team_sum(u, points)
    end do
    steps = steps + 1
  end subroutine

  ! Advances u(first:last) by dt, and sets the rest of u to 0.
  subroutine advance(push, first, last)
    real(dp), intent(in) :: push(points)
    integer, intent(in) :: first, last
    real(dp) :: next(points), squares(points)
    integer :: i

    squares = u**2
    next = 0
    do i = first, last
      next(i) = push(i) + sum(linear(:, i)*u + advected(:, i)*squares + corrected(:, i)*(squares - squares_before))
    end do
    squares_before = squares
    u = next
  end subroutine
end program
